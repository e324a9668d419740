"""A home whose k3s cluster is older than homelab: the seed `earlier-script`, and a `.env` that was written by hand.

The hosts are found as NODE.maas, and a plain cron line starts homelab. The storage `local` does not allow import
content, so root imports each image over SSH. A scenario calls the `joined_home` fixture. A benchmark enters
`JoinedHome`, and calls `move_in`.
"""

from contextlib import ExitStack
from pathlib import Path, PurePosixPath
from shlex import quote

import pytest

from pvelab.lab import GIB, LOCAL, LOCAL_ZFS, LabSpec, NodeSpec, StorageSpec
from support.names import without_name_server
from support.quick_start import QuickStart
from support.scenarios import world

SEED = "earlier-script"
SNIPPET_FILE = "/var/lib/vz/snippets/k3s-node.yaml"
BINARY = "/usr/local/bin/k3s"
BIG_ZFS = StorageSpec("local-2TB-zfs", "zfspool", ("images", "rootdir"), 1800 * GIB, disk="nvme")
FOUR_HOSTS = LabSpec(
    nodes=(
        NodeSpec("fawn", 4, 32_768, (LOCAL, LOCAL_ZFS), disk_storage="local-zfs", cpu_ratio=0.8, memory_ratio=0.8),
        NodeSpec("piglet", 12, 65_536, (LOCAL, BIG_ZFS), disk_storage=BIG_ZFS.name, cpu_ratio=0.8, memory_ratio=0.7),
        NodeSpec("pve", 4, 16_384, (LOCAL, LOCAL_ZFS), disk_storage="local-zfs", memory_ratio=0.25),
        NodeSpec("horse", 4, 8_192, (LOCAL, LOCAL_ZFS), disk_storage="local-zfs"),
    ),
    disk_size="200G",
)
"""The hardware of such a home, for a benchmark. Scenarios use pve1 to pve3, so that they can share one emulator."""


def name_hosts(lab, patch):
    """Let NODE.maas lead to each host until the patch is undone, and add these names to known_hosts."""
    addresses = {f"{node.name}.maas": lab.network.node(number) for number, node in enumerate(lab.spec.nodes, start=1)}
    without_name_server(patch, addresses)

    known_hosts = Path(lab.env["SSH_KNOWN_HOSTS"])
    lines = known_hosts.read_text().splitlines(keepends=True)
    for name, address in addresses.items():
        lines += [line.replace(address, name) for line in lines if f"[{address}]" in line]
    known_hosts.write_text("".join(lines))


def forget_unlisted_servers(lab):
    """Leave only one k3s server in known_hosts, as `homelab trust` does: the one in K3S_EXISTING_NODE_IP."""
    unlisted = tuple(f"[{address}]" for address in list(lab.k3s_servers.values())[1:])
    known_hosts = Path(lab.env["SSH_KNOWN_HOSTS"])
    lines = known_hosts.read_text().splitlines(keepends=True)
    known_hosts.write_text("".join(line for line in lines if not line.startswith(unlisted)))


def list_unwritten_keys(lab, block_count=3):
    """Return the keys of the emulator's `.env` that this home's lacks, each with the value None."""
    unused_blocks = tuple(f"_{number}" for number in range(block_count + 1, len(lab.spec.nodes) + 1))
    keys = [key for key in lab.env if key.startswith("NODE_HOST_") or key.endswith(unused_blocks)]
    if lab.spec.disk_size == "200G":  # homelab's default
        keys.append("VM_DISK_SIZE")
    return dict.fromkeys(keys)


def edit_snippet(lab, host, edit):
    """Pass the text of this host's snippet through a function. The snippet ends with its list `runcmd`."""
    text = edit(lab.shell(host, f"cat {SNIPPET_FILE}"))
    lab.shell(host, f"echo {quote(text.rstrip())} > {SNIPPET_FILE}")


def add_install_line(lab, host, words, *, joins=""):
    """Let this host's snippet install k3s with these arguments. `joins` names the server that it joins."""
    binary = f"{lab.env['K3S_ARTIFACT_URL']}/{lab.spec.k3s_version}/k3s"
    variables = "INSTALL_K3S_SKIP_DOWNLOAD=true"
    if joins:
        token = lab.shell(joins, "cat /var/lib/rancher/k3s/server/token").strip()
        variables += f" K3S_URL=https://{world.address(lab, joins)}:6443 K3S_TOKEN={token}"

    download = f"curl -sfL -o {BINARY} {binary} && chmod 755 {BINARY}"
    line = f"- {download} && {variables} pvelab-k3s-install {words}  # the emulator's get.k3s.io\n"
    edit_snippet(lab, host, lambda text: text + line)


class JoinedHome(QuickStart):
    """The owner's laptop in that home. Methods name a VM by its host."""

    def move_in(self, on="", *, has_run=True, blocks=3, **settings):
        """Write `.env` for the first `blocks` hosts of the emulator as it is, and run homelab once if `has_run`.

        `on` is where `homelab schedule` installs itself, as for `schedule`. By default, that is nowhere.
        """
        name_hosts(self.lab, self._patch)
        forget_unlisted_servers(self.lab)
        self.lab.write_env(self.env, **list_unwritten_keys(self.lab, blocks))
        self._configure(settings)
        if has_run:
            self.must()
        self.schedule(on)

    def cron(self):
        """Run homelab as a plain cron line does, without an option or a terminal."""
        return self.laptop()

    def delete_vm(self, host, *options, typed):
        """Run `scripts/delete_vm.py NODE VMID` at a terminal."""
        return self.laptop(host, self.vmid(host), *options, typed=typed, command="delete_vm")

    def vmid(self, host):
        return world.vm_on(self.lab, host)[0]

    def stick_on_boot(self, host):
        """Leave the VM running, but stuck in the boot of an OS that never comes up again."""
        self.break_os(host)
        self.lab.shell(host, f"qm start {self.vmid(host)}")

    def add_photo(self, host):
        """Give the VM an app with a local volume, which holds a photo."""
        self.lab.fault("pod-on", node=f"k3s-vm-{host}", kind="local-path", pod=host)
        photo = _locate_photo(host)
        self.lab.shell(f"k3s-vm-{host}", f"mkdir -p {photo.parent}; echo precious > {photo}; sync")

    def has_photo(self, host):
        """Return whether the VM, which has to be running, still has its photo."""
        return "precious" in self.lab.shell(f"k3s-vm-{host}", f"cat {_locate_photo(host)} || true")


def _locate_photo(host):
    return PurePosixPath(f"/var/lib/rancher/k3s/storage/pvc-{host}-data/photo")


@pytest.fixture
def joined_home(lab, shared_clock, tmp_path, monkeypatch):
    """Return a function that builds the home. Keys of `.env` are in capitals, and other options go to the seed."""
    with ExitStack() as stack:

        def build(on="", *, has_run=True, is_exact=False, **options):
            settings = {key: options.pop(key) for key in list(options) if key.isupper()}
            lab.reset(SEED, **options)
            home = stack.enter_context(JoinedHome(lab, shared_clock, tmp_path, is_exact=is_exact, patch=monkeypatch))
            home.move_in(on, has_run=has_run, blocks=options.get("vms", 3), **settings)
            return home

        yield build
