"""A key that was revoked stays revoked on an old OS, and in a VM that was off."""

from pathlib import Path

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from support.scenarios.one_agent import VMID, reset_to_one_agent
from support.scenarios.world import NAME, ONLY_PVE3, change

FILE = "/home/ubuntu/.ssh/authorized_keys"


def make_key(comment):
    key = Ed25519PrivateKey.generate().public_key()
    return f"{key.public_bytes(Encoding.OpenSSH, PublicFormat.OpenSSH).decode()} {comment}"


def accepts(lab, key, vm=NAME):
    return key.split()[1] in lab.shell(vm, f"cat {FILE}")


def test_undo_brings_back_neither_a_key_that_a_run_removed_nor_one_that_the_rebuild_dropped(lab, homelab):
    reset_to_one_agent(lab)
    own = Path(lab.env["SSH_PUBKEY_PATH"]).read_text().strip()
    anna, ben, by_hand = map(make_key, ("anna", "ben", "by-hand"))
    file = homelab.home / "people.pub"

    def run(keys, *words):
        file.write_text("".join(f"{key}\n" for key in (own, *keys)))
        result = homelab.at_terminal("y\n", *words, SSH_PUBKEY_PATH=str(file), **ONLY_PVE3)
        assert result.exit_code == 0, result.text

    run([anna, ben])
    lab.shell(NAME, f"echo '{by_hand}' >> {FILE}")
    run([ben], "rebuild", NAME, "--yes")
    run([])
    lab.shell("pve3", "pvesm set local --content iso,vztmpl,backup,snippets,import; mkdir -p /var/lib/vz/snippets")
    lab.shell("pve3", "echo '#cloud-config' > /var/lib/vz/snippets/own.yaml")
    change(lab, VMID, cicustom="vendor=local:snippets/own.yaml")

    run([], "undo", NAME, "--yes")

    assert [accepts(lab, key) for key in (own, by_hand, anna, ben)] == [True, True, False, False]


def test_key_of_a_schedule_that_was_turned_off_is_removed_from_a_vm_that_was_stopped(lab, quick_start):
    home = quick_start()
    key = home.settings["SCHEDULE_PUBKEY"]
    home.must("stop", NAME, "--yes")
    home.must("schedule", "--off")

    home.must("start", NAME)

    assert not accepts(lab, key)
