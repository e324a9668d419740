"""Has a VM keep a copy of its /etc/fstab and /home on its data disk, for its next system.

The VM does that by itself, each hour and when it shuts down: a run may find it off or paused, and cannot read it then.
"""

from __future__ import annotations

import logging
import re
import shlex

from homelab.data_disk import HOME_ENTRY_MIB, HOME_MIB
from homelab.errors import Refused
from homelab.k3s_manager.member_data.fstab import DATA, DATA_ID, FSTAB, SYSTEM_ID
from homelab.remote.files import Sudo, put_short_files
from homelab.remote.ssh import Shell

logger = logging.getLogger(__name__)

COPY = f"{DATA}/belongings"
LARGE = ("du", "-axB1", "-d", "2", "-t", f"{HOME_ENTRY_MIB}M")
RSYNC = ("rsync", "-aHAXSx", "--delete", "--delete-excluded", "--exclude=.ssh/authorized_keys*")
IN_A_HOME = "/home/[^/]*/.*"
SCRIPT_FILE = "/var/lib/homelab/save-belongings.sh"
SCRIPT = f"""# Written by homelab. Copies /etc/fstab and /home to the data disk, for the next system.
cmp -s {SYSTEM_ID} {DATA_ID} || exit 1 # the disk is missing, or has the copy of another system
mkdir -p {COPY} && cd {COPY} || exit 1
rm -f final
lsblk -rnpo NAME,UUID >uuids
cp {FSTAB} fstab.new && sync fstab.new && mv fstab.new fstab || exit 1
date +%s >saved-at.new
{" ".join(LARGE)} /home | grep -o '{IN_A_HOME}' >left-out
du -sxB1 -X left-out -t {HOME_MIB}M /home | grep -q . && echo /home >left-out
df --output=pcent . | grep -qE '([89].|100)%' && echo /home >left-out # k3s needs the room
{shlex.join(RSYNC)} --exclude-from=left-out /home ./
echo $? | grep -qE '^(0|24)$' || echo /home/ >>left-out
df --output=pcent . | grep -qE '(9.|100)%' && echo /home >left-out
grep -q '^/home$' left-out && rm -rf home
sync -f . && mv saved-at.new saved-at
"""
"""`left-out` names what is not in the copy; `/home/` stands for files that could not be read.

rsync ends with 24 if files went away meanwhile.
"""
SAVE = ("flock", "/run/homelab-belongings.lock", "sh", SCRIPT_FILE)
SAVE_TIMEOUT_S = 1800
UNIT = "homelab-belongings.service"
FILES = {
    SCRIPT_FILE: SCRIPT,
    "/etc/cron.d/homelab-belongings": (
        f"# Written by homelab.\n47 * * * * root timeout {SAVE_TIMEOUT_S} {' '.join(SAVE)} >/dev/null 2>&1\n"
    ),
    f"/etc/systemd/system/{UNIT}": f"""# Written by homelab.
[Unit]
Description=Copy /etc/fstab and /home to the data disk at shutdown
After=var-lib-homelab-data.mount home.mount remote-fs.target

[Service]
Type=oneshot
RemainAfterExit=yes
ExecStart=/bin/sh -c 'cmp -s {SYSTEM_ID} {DATA_ID} && rm -f {COPY}/final; true'
ExecStop=/bin/sh -c '{" ".join(SAVE)} && cp {SYSTEM_ID} {COPY}/final'
TimeoutStopSec=45

[Install]
WantedBy=multi-user.target
""",
}
"""`final` says that the system with this ID has not run since the copy was made. `qm shutdown` waits for 60 s.

The unit comes before no other one: it waits for the data disk, and while that is missing, a login has to be possible.
"""


def set_up(shell: Shell) -> None:
    """Have the VM make its copies from now on, unless it does. If it refuses, k3s is not held up for that."""
    root = Sudo(shell)
    if root.run(["cat", *FILES]).stdout == "".join(FILES.values()) and _is_enabled(root):
        return
    try:
        put_short_files(root, FILES)
    except Refused as error:
        logger.warning("%s", error)
        return
    root.run(["sync", "-f", SCRIPT_FILE])
    root.run(["systemctl", "enable", "--now", UNIT])


def _is_enabled(root: Sudo) -> bool:
    return root.run(["systemctl", "is-enabled", UNIT]).exit_code == 0


def save(shell: Shell) -> None:
    """Bring the copy up to date; the first one may take longer than a shutdown waits. Raises HomelabError."""
    set_up(shell)
    Sudo(shell).run(SAVE, timeout_s=SAVE_TIMEOUT_S)


def too_large(root: Sudo, below: str = "") -> list[str]:
    """The paths that a copy would leave out now for their size; of another system if it is mounted `below` a folder."""
    listed = root.run([*LARGE, f"{below}/home"], timeout_s=SAVE_TIMEOUT_S)
    rows = (row.partition("\t") for row in listed.stdout.splitlines())
    sizes = {path.removeprefix(below): int(size) for size, _, path in rows if size.isdigit()}
    large = sorted(path for path in sizes if re.fullmatch(IN_A_HOME, path))
    return ["/home"] if sizes.get("/home", 0) - sum(sizes[path] for path in large) >= HOME_MIB << 20 else large
