"""A quick start's home with a photo and an off-site copy, and a fire that takes its hosts and its laptop."""

import gzip
import shutil
import subprocess
from contextlib import suppress

from pvelab.workstation.account import make_account
from support.always_on import AlwaysOn
from support.scenarios.nights import begin_night
from support.scenarios.saved_home import volume_of

ADDRESS = "s3:https://s3.example.org/home"
SECRETS = {"OFFSITE_PASSPHRASE": "k7qm 'two' #words $HOME", "OFFSITE_LOGIN": "key-id-7:very-secret-login"}
VM = "k3s-vm-pve1"
PHOTO = f"{volume_of('photos')}/one.jpg"
CLAIM = "default/photos-data/one.jpg"
ONE_VM = {f"{key}_{number}": None for number in (2, 3) for key in ("NODE", "NODE_HOST", "STORAGE", "CLOUD_IP_CONFIG")}
ONE_VM |= {"K3S_VIP": None, "K3S_SYSTEM_REPLICAS": None, "VM_DISK_SIZE_2": None, "VM_DISK_SIZE_3": None}


def add_photo(home, vm=VM):
    home.lab.fault("pod-on", node=vm, kind="local-path", pod="photos")
    write_photo(home, "first", vm)


def write_photo(home, text, vm=VM):
    home.lab.shell(vm, f"mkdir -p {volume_of('photos')} && echo {text} > {PHOTO} && sync")


def read_photo(home, vm=VM):
    return home.lab.shell(vm, f"cat {PHOTO} 2>/dev/null || true").strip()


def pass_nights(home, count=1):
    """Each night has a run that starts a backup, one that starts its upload, and one after that."""
    for _ in range(count):
        begin_night(home)
        home.tick(30, every=30)
        home.tick(180, every=180)


def change_repository(lab, **fields):
    lab.look(lambda state: [setattr(state.repositories[ADDRESS], name, value) for name, value in fields.items()])


def list_copies(lab, ending=".vma"):
    """Return the snapshots whose names have this ending, oldest first."""
    return [
        copy for copy in lab.look(lambda state: state.repositories[ADDRESS].copies) if copy["name"].endswith(ending)
    ]


def has_repository(lab):
    return lab.look(lambda state: ADDRESS in state.repositories)


def delete_repository(lab):
    lab.look(lambda state: state.repositories.pop(ADDRESS))


def add_claim(lab, **fields):
    """Another home claims the repository. These fields differ from those of the last claim."""
    last = list_copies(lab, "claim")[-1]
    claim = last | {"id": "rival", "saved_at": last["saved_at"] + 1} | fields
    lab.look(lambda state: state.repositories[ADDRESS].copies.append(claim))


def name_volume(copy):
    return f"homelab-offsite:backup/{copy['name']}"


def set_reachable(lab, *, is_reachable):
    lab.look(lambda state: (state.offline_storages.discard if is_reachable else state.offline_storages.add)(ADDRESS))


def delete_local_archives(lab):
    for host in lab.look(lambda state: list(state.nodes)):
        for path in (path for path in lab.files(host) if path.endswith(".vma.zst")):
            lab.shell(host, f"rm {path}")


def burn(home, host="pve", **options):
    """Replace all hosts by an empty one, and the laptop by one whose key that host accepts."""
    lab = home.lab
    home.ports = {key: home.settings[key] for key in ("SSH_PORT", "PROXMOX_PORT", "VM_SSH_PORT")}
    lab.fault("reinstalled", untouched=1, nodes=host, **options)
    lab.look(lambda state: state.random.seed(host))  # or a new VM would get the UUID of an old one
    for old in home.machines.values():
        old.is_dead = True
    home.machines[host] = AlwaysOn(home.folder.parent / f"new-{host}", home.clock)

    shutil.rmtree(home.folder)
    home.account |= make_account(home.folder)
    home.env.parent.mkdir(parents=True, exist_ok=True)
    del home.account["HOMELAB_ENV"]  # it names a file that has to exist
    key = home.laptop_home / ".ssh/id_ed25519"
    subprocess.run(["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", key], check=True)
    public = key.with_suffix(".pub").read_text().strip()
    lab.shell(host, f"mkdir -p -m 700 /root/.ssh; echo {public} > /root/.ssh/authorized_keys")


def restore(home, *options, typed=None, **variables):
    """Run the command that `offsite` has printed. On a terminal, the first answer trusts the host."""
    words = ("--env", home.env, "restore", ADDRESS, home.lab.network.node(1), *options)
    return home.laptop(*words, typed=typed, **getattr(home, "ports", {}) | variables)


def list_leaks(home, *texts):
    """Return each place that has a secret, other than the files with the settings."""
    lab = home.lab
    places = {f"text {number}": text for number, text in enumerate(texts)}
    places["a command"] = " ".join(map(str, lab.requests))
    places["Proxmox"] = f"{lab.snapshot()['vms']} {lab.look(lambda state: [n.unit_log for n in state.nodes.values()])}"
    for host in lab.look(lambda state: list(state.nodes)):
        paths = (path for path in lab.files(host) if path.startswith(("/var/lib/homelab-offsite", "/run/homelab")))
        places |= {path: lab.shell(host, f"cat {path}") for path in paths}
    for path in (path for path in home.folder.parent.rglob("*") if path.is_file() and ".env" not in path.name):
        content = path.read_bytes()
        with suppress(gzip.BadGzipFile):
            content = gzip.decompress(content)
        places[str(path)] = content.decode(errors="replace")
    return [place for place, text in places.items() if "k7qm" in text or "very-secret-login" in text]
