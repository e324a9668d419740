"""Proxmox was reinstalled, the machine with homelab may be lost too, and Proxmox may have backups of the VMs."""

import json
import re
import shlex
import shutil
import stat
import subprocess
import time
from pathlib import Path

import pytest

from pvelab.workstation.account import make_account
from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import address, k3s, ready_members, vm_on, voters

pytestmark = with_sparse_polling


FIRST, SECOND, THIRD = VMS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
VOLUME = "/var/lib/rancher/k3s/storage/pvc-web-0-data"
OWN_FILES = ("SSH_KEY_PATH", "SSH_PUBKEY_PATH", "SSH_KNOWN_HOSTS")
NAS = "pvesm add nfs nas --server nas --export /backups --content backup"


class Home:
    """A cluster with a volume on its first VM, and the `.env` and backup file that the user has of it."""

    def __init__(self, lab, homelab, **settings):
        lab.reset("self-founded")
        lab.fault("pod-on", node=FIRST, kind="local-path")
        lab.shell(FIRST, f"mkdir -p {VOLUME}; echo precious > {VOLUME}/file")
        self.lab, self.homelab, self.environment = lab, homelab, {}
        self.addresses = {name: address(lab, name) for name in ready_members(lab)}
        self.uid = k3s(lab)["nodes"][FIRST]["uid"]
        keys = shutil.copytree(Path(lab.env["SSH_KEY_PATH"]).parent, homelab.home / "old-keys")
        own = {key: str(keys / Path(lab.env[key]).name) for key in OWN_FILES}
        self.env_file = lab.write_env(homelab.home / "home.env", **own, **settings)
        self.save()

    def save(self):
        self.file = json.loads(self.succeeds("backup", "--json").out)["file"]

    def __call__(self, *words, typed=None):
        return self.homelab.without_file(self.environment, "--env", str(self.env_file), *words, typed=typed)

    def succeeds(self, *words, typed=None):
        run = self(*words, typed=typed)
        assert run.exit_code == 0, run.text
        return run

    def restore(self, *options, typed=None):
        return self("restore", self.file, self.lab.network.node(1), *options, typed=typed)

    @property
    def settings(self):
        return dict(line.split("=", 1) for line in self.env_file.read_text().splitlines() if re.match(r"\w", line))

    def save_vms(self):
        self.lab.shell("pve1", NAS)
        for vmid, vm in self.lab.snapshot()["vms"].items():
            self.lab.shell(vm["node"], f"vzdump {vmid} --storage nas")

    def lose_machine(self):
        """Move to a new machine that has only the backup file, and a new key that the nodes accept."""
        self.file = str(shutil.copy(self.file, self.homelab.home / "saved.tar.gz"))
        for folder in ("old-keys", "state"):
            shutil.rmtree(self.homelab.home / folder)
        self.env_file.unlink()
        self.environment = make_account(self.homelab.home / "new")
        keys = Path(self.environment["HOME"], ".ssh")
        (keys / "config").write_text("BatchMode yes\nStrictHostKeyChecking ask\n")
        self.type("ssh-keygen -q -t ed25519 -N ''")
        key = (keys / "id_ed25519.pub").read_text().strip()
        for node in self.lab.spec.nodes:
            self.lab.shell(node.name, f"mkdir -p -m 700 /root/.ssh; echo {key} > /root/.ssh/authorized_keys")

    def type(self, line):
        process = subprocess.Popen(["bash", "-c", line], env=self.environment, stdin=subprocess.DEVNULL)
        while process.poll() is None:
            time.sleep(0.02)
        assert process.returncode == 0, line

    def paste(self, lines):
        """Run these ssh commands on the nodes that they name."""
        nodes = {self.lab.network.node(number): one.name for number, one in enumerate(self.lab.spec.nodes, start=1)}
        for line in lines:
            host, words, key = re.fullmatch(r"ssh .*?root@(\S+) (.*?)(?: < ~(\S+))?", line).groups()
            given = f"echo {Path(self.environment['HOME'] + key).read_text().strip()} | " if key else ""
            self.lab.shell(nodes[host], f"{given}{words}")
            for _ in range(60 if "qm start" in words else 0):
                self.lab.shell(nodes[host], "sleep 1")

    def tokens(self):
        listed = self.lab.shell(self.lab.spec.nodes[0].name, "pveum user token list root@pam --output-format json")
        return [token["tokenid"] for token in json.loads(listed)]

    def assert_is_back(self, *names):
        assert {name: address(self.lab, name) for name in ready_members(self.lab)} == {
            name: self.addresses[name] for name in names
        }
        assert set(k3s(self.lab)["nodes"]) == set(names) and k3s(self.lab)["nodes"][FIRST]["uid"] == self.uid
        writes = len(self.lab.writes)
        assert "warning" not in self.succeeds().text
        assert self.lab.writes[writes:] == []


def offered(run):
    return re.findall(r"^  (ssh .*)", run.out, re.MULTILINE)


# --- a new Proxmox ----------------------------------------------------------------------------------------------------


def test_new_machine_with_nothing_but_the_file_restores_onto_a_proxmox_with_other_names(lab, homelab):
    home = Home(lab, homelab)
    lab.fault("reinstalled", nodes="a+b+c", storage="tank", bridge="vmbr9")
    home.lose_machine()

    without_address = home("restore", home.file)
    run = home.restore(typed="y\n" * 3 + "\n" * 8 + "\n" + "y\n")

    assert without_address.exit_code == 2 and f"restore {home.file} ADDRESS" in without_address.err
    assert run.exit_code == 0, run.text
    assert run.err.count("presented a host key that is unknown") == 3
    assert "Which node replaces pve1 (choices: a, b, c, none)? [a]" in run.err
    assert run.err.count("replaces vmbr0") == 1
    assert "Omitted SSH_KEY_PATH: " in run.err
    assert [vm_on(lab, node)[1]["config"]["name"] for node in "abc"] == list(VMS) == voters(lab)
    assert home.tokens() == ["homelab"] and home.settings["API_TOKEN"].partition("=")[2] not in run.text
    assert stat.S_IMODE(home.env_file.stat().st_mode) == 0o600
    home.assert_is_back(*VMS)


def test_new_machine_gets_the_k3s_flags_from_the_backup_without_showing_their_secrets(lab, homelab):
    flags = "--disable traefik --etcd-s3-secret-key hunter2hunter2 --etcd-snapshot-schedule-cron '0 */6 * * *'"
    home = Home(lab, homelab, K3S_SERVER_ARGS=flags)
    home.succeeds("--yes")
    home.save()
    lab.fault("reinstalled")
    home.lose_machine()

    run = home.restore("--verbose", typed="y\n" * 5)

    assert run.exit_code == 0, run.text
    assert "hunter2" not in run.text + "".join(log.read_text() for log in homelab.home.rglob("*.log"))
    assert "hunter2hunter2" in home.env_file.read_text()
    for name in VMS:
        assert "traefik" in lab.shell(FIRST, f"kubectl get node {name} -o json")
        assert "traefik" not in lab.shell(name, "cat /etc/rancher/k3s/config.yaml")
    home.assert_is_back(*VMS)


def test_changed_host_keys_are_asked_about_and_the_old_env_is_kept_with_its_secrets_carried_over(lab, homelab):
    home = Home(lab, homelab, CLOUD_PASSWORD="it's mine")
    before = home.env_file.read_text()
    lab.fault("reinstalled")

    for refused in (home.restore("--yes"), home.restore(typed="n\n"), home.restore(typed="y\ny\nn\n")):
        assert refused.exit_code == 1 and "its host key has changed" in refused.err, refused.text
        assert (home.env_file.read_text(), home.tokens()) == (before, [])
    run = home.restore(typed="y\n\nn\n")

    assert "presented a host key that has changed" in run.err and not re.search("Which .* replaces", run.err)
    assert "Nothing was changed" in run.out and "mine" not in run.text
    assert [one.read_text() for one in homelab.home.rglob("home.env.*")] == [before]
    assert home.settings["CLOUD_PASSWORD"] == r"'it\'s mine'" and "PROXMOX_CA_BUNDLE" not in home.settings


def test_fewer_nodes_without_a_terminal_require_placement_and_the_restore_resumes_after_kills(lab, homelab):
    home = Home(lab, homelab)
    lab.fault("reinstalled", nodes="one", storage="tank")
    home.restore(typed="y\n")  # the host key is trusted, and then nobody answers any more

    unasked = home.restore("--yes")
    wrong = home.restore("--yes", "--place", "pve1=two")

    assert (unasked.exit_code, wrong.exit_code, home.tokens()) == (2, 2, [])
    assert "Use --place pve1=NEW, where NEW is one of one" in wrong.err
    options = shlex.split(unasked.err.partition("add: ")[2].splitlines()[0])
    assert options[1::2] == ["pve1=one", "pve2=none", "pve3=none", "local-lvm=tank"]
    options += ["--off", SECOND, "--off", THIRD]
    for stopped in (home.restore(*options), home.restore(*options, "--yes", "--dry-run")):
        assert stopped.exit_code == 2 and "has to be written first" in stopped.err
    for words in ("pveum user token add", "--cluster-reset"):
        with killed_at_command(words):
            home.restore("--yes", *options)

    run = home.restore("--yes", *options)

    assert run.exit_code == 0, run.text
    assert home.tokens() == ["homelab"] and len(list(homelab.home.rglob("home.env.*"))) == 1
    assert (home.settings["NODE_ENABLED_2"], home.settings["NODE_ENABLED_3"], voters(lab)) == ("0", "0", [FIRST])
    home.assert_is_back(FIRST)


def test_vms_of_three_lost_hosts_are_restored_on_one_spare_machine(lab, homelab):
    home = Home(lab, homelab)
    lab.fault("reinstalled", nodes="spare", storage="tank")
    places = [word for name in ("pve1", "pve2", "pve3") for word in ("--place", f"{name}=spare")]

    run = home.restore(*places, typed="y\n" + "\n" * 4 + "y\n")

    assert run.exit_code == 0, run.text
    assert {vm["config"]["name"]: vm["node"] for vm in lab.snapshot()["vms"].values()} == dict.fromkeys(VMS, "spare")
    blocks = [(home.settings[f"NODE_{number}"], home.settings[f"VM_NAME_{number}"]) for number in (1, 2, 3)]
    assert blocks == [("spare", name) for name in VMS]
    assert {node["labels"]["topology.kubernetes.io/zone"] for node in k3s(lab)["nodes"].values()} == {"spare"}
    assert voters(lab) == list(VMS)
    home.assert_is_back(*VMS)
    saved = json.loads(home.succeeds("backup", "--json").out)
    assert saved["servers"] == [vm["vm"] for vm in saved["vms"]] == list(VMS)


def test_no_env_or_token_is_created_while_the_cluster_is_still_running(lab, homelab):
    home = Home(lab, homelab)
    home.env_file.unlink()

    run = home.restore("--yes")

    assert run.exit_code == 1 and f"{FIRST} responds at {home.addresses[FIRST]}" in run.err
    assert not home.env_file.exists() and home.tokens() == ["lab"]


# --- Proxmox' backups of the VMs --------------------------------------------------------------------------------------


def test_printed_commands_restore_volumes_to_a_proxmox_with_other_names(lab, homelab):
    home = Home(lab, homelab)
    home.save_vms()
    lab.fault("reinstalled", nodes="a+b+c", storage="tank", bridge="vmbr9")
    home.lose_machine()

    offer = home.restore(typed="y\n" * 3 + "\n" * 9 + "n\n")

    assert "Only those copies contain the volumes" in offer.out, offer.text
    assert re.findall(r"\nRestore (\S+) as of \d{4}-", offer.out) == list(VMS)
    assert lab.snapshot()["vms"] == {}
    home.paste(offered(offer))

    run = home.restore("--yes")

    assert run.exit_code == 0, run.text
    assert offered(run) == [] and lab.shell(FIRST, f"cat {VOLUME}/file") == "precious\n"
    home.assert_is_back(*VMS)


class TestOneVm:
    @pytest.fixture
    def lab(self, one_node):
        return one_node

    @pytest.mark.parametrize("is_all_lost", [False, True], ids=["vm-lost", "all-lost"])
    def test_proxmox_backup_that_holds_everything_is_offered_first(self, lab, homelab, is_all_lost):
        home = Home(lab, homelab)
        home.save_vms()
        if is_all_lost:
            lab.fault("reinstalled", nodes="new", storage="tank", bridge="vmbr9")
            home.lose_machine()
            offer = home.restore(typed="y\n" + "\n" * 5 + "n\n")
        else:
            lab.fault("burnt-down")
            offer = home("restore", home.file, typed="n\n")

        assert offer.out.index("so try it first") < offer.out.index("will be restored"), offer.text
        home.paste(offered(offer))

        home.succeeds(*re.findall(r"^  (?!ssh)\w.*home\.env (.*)", offer.out, re.MULTILINE)[-1].split(), typed="y\n")
        assert lab.shell(FIRST, f"cat {VOLUME}/file") == "precious\n"
        home.assert_is_back(FIRST)
        home.save()  # which has to log in to the VM

    def test_disks_that_outlived_proxmox_are_kept_and_the_suggested_vmid_gets_past_them(self, lab, homelab):
        home = Home(lab, homelab)
        lab.fault("reinstalled", spared="local-lvm")
        old_disks = set(lab.shell("pve1", "pvesm list local-lvm").splitlines())

        refused = home.restore(typed="y\n\n")
        assert (refused.exit_code, lab.snapshot()["vms"]) == (1, {}), refused.text
        assert "set VMID_1=101 in .env" in refused.err
        home.env_file.write_text(f"{home.env_file.read_text()}\nVMID_1=101\n")
        home.succeeds("restore", home.file, "--yes")

        assert (list(lab.snapshot()["vms"]), ready_members(lab)) == ([101], {FIRST})
        assert old_disks < set(lab.shell("pve1", "pvesm list local-lvm").splitlines())

    def test_place_that_contradicts_a_working_env_or_another_place_is_refused(self, lab, homelab):
        home = Home(lab, homelab)
        lab.fault("burnt-down")

        for options in (["--place=pve1=pve2"], ["--place=pve1=pve2", "--place=pve1=pve1"]):
            run = home.restore("--yes", *options)
            assert (run.exit_code, "cannot use --place pve1=pve2" in run.err) == (2, True), run.text

        assert lab.snapshot()["vms"] == {}

    def test_backup_without_the_data_disk_is_not_offered(self, lab, homelab):
        home = Home(lab, homelab)
        lab.shell("pve1", f"qm set 100 --scsi20 {vm_on(lab, 'pve1')[1]['config']['scsi20']},backup=0")
        home.save()
        home.save_vms()
        lab.fault("burnt-down")

        run = home.succeeds("restore", home.file, "--dry-run")

        assert "its data disk was excluded (backup=0)" in run.out and offered(run) == []
