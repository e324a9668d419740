"""Restoring a cluster of one VM from a backup, and the cases in which `restore` changes nothing."""

import re
from pathlib import Path

import pytest

from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import NEXT_MINOR, NEXT_RELEASE
from support.scenarios.restore_small_home import with_etcd
from support.scenarios.restoring import assert_refused
from support.scenarios.saved_home import FIRST, KEY, SavedHome, lines_for_vm, volume_of
from support.scenarios.world import address, k3s, power_off, ready_members, vm_on

pytestmark = with_sparse_polling


@pytest.fixture
def lab(one_node):
    return one_node


def with_seeded_etcd(lab, homelab):
    """Like with_etcd, without the cost of `create-cluster`."""
    lab.reset("self-founded")
    home = SavedHome(lab, homelab)
    assert home().exit_code == 0
    return home


def with_sqlite(lab, homelab):
    """A VM in which the user installed k3s with the default command."""
    lab.reset("bare")
    assert homelab().exit_code == 0
    return with_k3s_by_hand(lab, homelab)


def with_k3s_by_hand(lab, homelab):
    lab.as_admin(lambda admin: admin.install_k3s(admin.site.machine(FIRST), "server"))
    lab.wait_until(lambda: lab.snapshot()["k3s"] and ready_members(lab))
    home = SavedHome(lab, homelab, **{KEY: address(lab, FIRST)})
    assert home.typing("y\n").exit_code == 0
    return home


@pytest.fixture
def home(lab, homelab):
    return with_seeded_etcd(lab, homelab).save()


@pytest.mark.parametrize(
    ("made", "has_vm_backup", "via"),
    [(with_etcd, False, "ssh"), (with_sqlite, False, "api"), (with_sqlite, True, "ssh")],
    ids=["etcd-file-alone", "sqlite-file-alone", "sqlite-with-vm-backup"],
)
def test_single_vm_cluster_is_restored(lab, homelab, made, has_vm_backup, via):
    home = made(lab, homelab)
    home.add_volume(FIRST, "db-0")
    bring_back = home.save_vms(*["pve1"] * has_vm_backup)
    home.save()
    lab.fault("burnt-down")
    bring_back()

    run = home.restore("--via", via)

    assert run.exit_code == 0, run.text
    home.assert_is_back()
    home.let_pods_try_again()
    assert home.phase("db-0") == ("Running" if has_vm_backup else "Pending")
    assert lab.shell(FIRST, f"cat {volume_of('db-0')}/file || true") == ("precious\n" if has_vm_backup else "")


def test_pods_wait_for_their_host_paths_and_for_volumes_that_name_no_node(lab, homelab):
    home = with_seeded_etcd(lab, homelab)
    claim = {"namespace": "default", "name": "db"}
    home.create("PersistentVolume", "by-hand", spec={"hostPath": {"path": "/srv/db/"}, "claimRef": claim})
    home.add_pod("db", FIRST, {"persistentVolumeClaim": {"claimName": "db"}})
    home.add_pod("app", FIRST, "/opt/app", "/opt/app/cache", {"hostPath": {"path": "/opt/key", "type": "File"}})
    home.add_pod("probe", FIRST, "/var/lib/rancher/k3s/server", "/run/probe")
    lab.shell(FIRST, "mkdir -p /srv/db /opt/app/cache")
    assert f"  default/app (/opt/app): 8 KiB on {FIRST}\n" in home("backup").out
    home.save()
    lab.fault("burnt-down")
    with killed_at_command("sync -f /opt/app"):
        home.restore()

    run = home.restore()

    assert run.exit_code == 0, run.text
    home.let_pods_try_again()
    assert [home.phase(pod) for pod in ("db", "app", "probe")] == ["Pending", "Pending", "Running"]
    assert "/opt/key" not in lab.files(FIRST)
    assert run.err.count("their volume is not on") == 2
    lab.shell(FIRST, "; ".join(lines_for_vm(run.err)[1::2]))
    home.let_pods_try_again()
    assert [home.phase(pod) for pod in ("db", "app")] == ["Running", "Running"]


@pytest.mark.parametrize("is_kept", [True, False], ids=["kept", "gone"])
def test_server_with_a_data_dir_keeps_it_and_a_new_one_uses_its_data_disk(lab, homelab, is_kept):
    lab.reset("bare")
    assert homelab().exit_code == 0
    lab.shell(FIRST, "mkdir -p /etc/rancher/k3s; echo 'data-dir: /srv/k3s' > /etc/rancher/k3s/config.yaml")
    home = with_k3s_by_hand(lab, homelab)
    lab.shell(FIRST, "mkdir -p /srv/k3s/server/manifests; touch /srv/k3s/server/manifests/traefik.yaml.skip")
    home.save()
    power_off(lab, "pve1") if is_kept else lab.fault("burnt-down")

    run = home.restore()

    assert run.exit_code == 0, run.text
    assert ("was moved to /srv/k3s/server/db.before-" in run.out) == is_kept
    folder = "/srv/k3s" if is_kept else "/var/lib/rancher/k3s"
    lab.shell(FIRST, f"ls {folder}/server/db/state.db {folder}/server/manifests/traefik.yaml.skip")
    assert is_kept or "storage-path: /srv/k3s/storage" in lab.shell(FIRST, "cat /etc/rancher/k3s/config.yaml")
    home.assert_is_back()


def test_second_restore_recovers_volumes_from_a_vm_backup_found_later(lab, homelab):
    home = with_seeded_etcd(lab, homelab)
    home.add_volume(FIRST, "db-0")
    bring_back = home.save_vms("pve1")
    home.save()
    lab.fault("burnt-down")
    assert home.restore().exit_code == 0
    lab.shell("pve1", "qm stop 100; qm destroy 100")
    bring_back()

    run = home.restore()

    assert run.exit_code == 0, run.text
    assert "their volume is not on" not in run.text
    home.assert_is_back()


def test_restore_shows_its_plan_and_asks_for_confirmation(lab, home):
    lab.fault("burnt-down")
    written, words = len(lab.writes), ("restore", str(home.file))

    dry, unasked, declined = home(*words, "--dry-run"), home(*words), home.typing("n\n", *words)

    assert (dry.exit_code, unasked.exit_code, declined.exit_code) == (0, 2, 1)
    assert f"  {FIRST} will be created on pve1 with its old MAC address. It receives the database.\n" in dry.out
    assert "Add --yes" in unasked.err
    assert lab.writes[written:] == []
    assert home.typing("y\n", *words).exit_code == 0


def test_cluster_gets_the_k3s_of_the_backup_although_a_newer_etcd_is_wanted_and_installed(lab, home):
    release = k3s(lab)["nodes"][FIRST]["version"]
    assert home("upgrade", "--to", NEXT_MINOR).exit_code == 0
    power_off(lab, "pve1")

    run = home.restore(K3S_VERSION=NEXT_RELEASE)

    assert run.exit_code == 0, run.text
    assert f"K3S_VERSION={NEXT_RELEASE} is ignored" in run.err
    assert k3s(lab)["nodes"][FIRST]["version"] == release
    home.assert_is_back()


def test_first_server_that_gets_another_address_is_reported_before_k3s_is_installed(lab, home):
    old, mac = address(lab, FIRST), vm_on(lab, "pve1")[1]["config"]["net0"][7:24]
    lab.fault("new-address", machine=FIRST)
    lab.fault("burnt-down")
    static = f"ip={old}/16,gw={lab.network.gateway}"

    elsewhere = home.restore(CLOUD_IP_CONFIG_1=static.replace(old, lab.network.guest(77)))
    assert_refused(home, elsewhere, f"{FIRST} needs its old address")

    run = home.restore()

    assert run.exit_code == 3, run.text
    assert f"Reserve {old} for {mac} in your DHCP server" in run.err
    assert "/usr/local/bin/k3s" not in lab.files(FIRST)

    line = re.findall(r"^ +(qm set .*|qm shutdown 100)$", run.err, re.MULTILINE)
    lab.shell("pve1", "; ".join(line).replace("PREFIX", "16").replace("ROUTER", lab.network.gateway))

    again = home.restore()

    assert again.exit_code == 0, again.text
    home.assert_is_back()


def test_restore_at_a_new_address_is_tried_on_request_and_for_a_limited_time(lab, home):
    old = address(lab, FIRST)
    new = lab.network.guest(77)
    lab.fault("burnt-down")
    moved = {"CLOUD_IP_CONFIG_1": f"ip={new}/16,gw={lab.network.gateway}"}

    timed_out = home.restore("--new-address", **moved)

    assert timed_out.exit_code == 3, timed_out.text
    assert "did not finish within 5 minutes" in timed_out.err and f"its old address, {old}" in timed_out.err
    assert f" restore {home.file} --new-address" in timed_out.err
    lab.fault("restore-anywhere")

    run = home.restore("--new-address", **moved)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {FIRST} and f"{KEY}={new}\n" in home.env_file.read_text()
    assert not [path for path in lab.files(FIRST) if "zz-move" in path]
    assert lab.shell(FIRST, "journalctl -u k3s -o cat --no-pager").count("with specified node ip") == 0


def test_restore_names_lost_longhorn_volumes_and_stops_until_the_new_vm_has_tailscale(lab, homelab):
    home = with_seeded_etcd(lab, homelab)
    claim = {"namespace": "default", "name": "photos"}
    home.create("PersistentVolume", "pvc-1", spec={"csi": {"driver": "driver.longhorn.io"}, "claimRef": claim})
    lab.shell(FIRST, "echo 'vpn-auth: name=tailscale,joinKey=canary' >> /etc/rancher/k3s/config.yaml")
    home.save()
    lab.fault("burnt-down")

    stopped = home.restore()

    assert stopped.exit_code == 3 and "needs Tailscale (vpn-auth)" in stopped.err, stopped.text
    assert "default/photos is not in the backup" in stopped.out
    assert "/usr/local/bin/k3s" not in lab.files(FIRST)
    lab.shell(FIRST, "touch /usr/bin/tailscale")

    run = home.restore()

    assert run.exit_code == 0, run.text
    assert "default/photos is not in the backup" in run.err and "Longhorn backup target" in run.err
    assert "canary" not in stopped.text + run.text


def create_empty_vm(home):
    """Run homelab as a computer that has never seen the cluster, which cannot know that it is lost."""
    memory = home.homelab.state_folder() / "k3s.json"
    hidden = memory.rename(home.homelab.home / memory.name)
    assert home().exit_code == 3
    hidden.rename(memory)


def test_vm_created_by_a_manual_run_does_not_count_as_a_live_server(lab, home):
    lab.fault("burnt-down")
    create_empty_vm(home)

    dry = home.restore("--dry-run")

    assert dry.exit_code == 0, dry.text
    (line,) = re.findall(r"to get the old one back, first run `(.*)` on pve1\)", dry.out)
    lab.shell("pve1", line)
    assert home.restore().exit_code == 0
    home.assert_is_back()


def test_proxmox_backup_is_offered_in_place_of_an_empty_vm_and_no_run_that_knows_the_loss_creates_one(lab, homelab):
    home = with_seeded_etcd(lab, homelab)
    home.add_volume(FIRST, "db-0")
    home.save_vms("pve1")
    home.save()
    lab.fault("burnt-down")
    runs = [home(*words) for words in (["--cron"], [], ["plan"], ["create-cluster"])]
    assert lab.snapshot()["vms"] == {}
    assert [(run.exit_code, " recover\n" in run.err) for run in runs] == [(1, True)] * 4
    assert all(f"Proxmox has a backup of {FIRST}" in run.err for run in runs[1:])
    assert " forget-cluster\n" in runs[-1].text
    create_empty_vm(home)
    home.save_vms("pve1")  # the nightly job saves the empty one too

    offer = home.restore("--dry-run").out

    assert offer.index(" schedule --off") < offer.index("qm destroy 101") < offer.index("qmrestore")
    lab.shell("pve1", "; ".join(re.findall(r"^  ssh .*?root@\S+ (qm stop.*|qm destroy.*|qmrestore.*)", offer, re.M)))
    assert home.restore().exit_code == 0
    assert lab.shell(FIRST, f"cat {volume_of('db-0')}/file") == "precious\n"
    home.assert_is_back()


def test_old_vm_gets_the_key_of_a_new_computer_before_it_starts(lab, home):
    lost_key = (Path(__file__).parents[2] / "data" / "somebody.pub").read_text().strip()
    lab.shell("pve1", f"echo '{lost_key}' > /root/key; qm set 100 --sshkeys /root/key")
    lab.shell(FIRST, "rm /home/ubuntu/.ssh/authorized_keys")
    power_off(lab, "pve1")

    run = home.restore()

    assert run.exit_code == 0, run.text
    home.assert_is_back()


def test_interrupted_restore_can_be_abandoned(lab, home):
    lab.fault("burnt-down")
    with killed_at_command("install-k3s.sh"):
        home.restore()
    assert " forget-cluster" in home().err

    assert home("forget-cluster", "--yes").exit_code == 0

    assert home("create-cluster", **{KEY: ""}).exit_code == 0


def restore_on_another_machine_after_a_failure(lab, home):
    """Leave a failed restore on this machine, finish it on another, and give the cluster the object `since`."""
    lab.fault("burnt-down")
    lab.fault("on", do="error", command="*--cluster-reset*", status=1, text="panic: input/output error")
    assert home.restore().exit_code == 3
    lab.clear_faults()
    lab.shell("pve1", "qm shutdown 100")
    elsewhere = home.restore(XDG_STATE_HOME=str(home.homelab.home / "desktop"))
    assert elsewhere.exit_code == 0, elsewhere.text
    home.create("ConfigMap", "since")


def test_resumed_restore_never_rolls_back_a_cluster_that_another_machine_has_restored(lab, home):
    restore_on_another_machine_after_a_failure(lab, home)
    lab.shell("pve1", "qm shutdown 100")

    while_off = home("restore", str(home.file))

    assert (while_off.exit_code, vm_on(lab, "pve1")[1]["status"]) == (2, "stopped"), while_off.text
    assert "Add --yes" in while_off.err
    lab.shell("pve1", "qm start 100")
    lab.wait_until(lambda: lab.shell(FIRST, "systemctl is-active k3s || true") == "active\n")

    while_running = home.restore()

    assert (while_running.exit_code, "qm shutdown 100" in while_running.err) == (1, True), while_running.text
    assert "configmap/since" in lab.shell(FIRST, "k3s kubectl get configmaps -n default -o name")
    later = home()
    assert later.exit_code == 0, later.text


# --- nothing is changed -----------------------------------------------------------------------------------------------


def test_truncated_backup_is_refused_before_contacting_proxmox(lab, home):
    home.file.write_bytes(home.file.read_bytes()[:-200])
    asked = len(lab.requests)

    assert_refused(home, home.restore(), "is truncated", exit_code=2)
    assert lab.requests[asked:] == []


def test_unavailable_k3s_version_is_not_substituted(lab, home):
    lab.fault("burnt-down")

    assert_refused(home, home.restore(K3S_ARTIFACT_URL=f"{lab.env['K3S_ARTIFACT_URL']}/gone"), "404")
    assert lab.snapshot()["vms"] == {}


def test_file_of_another_setup_is_refused_with_the_fix(lab, home):
    others = home.file.rename(home.homelab.home / "others.tar.gz")
    lab.fault("burnt-down")
    assert home("forget-cluster", "--yes").exit_code == 0
    assert home("create-cluster", **{KEY: ""}).exit_code == 0
    power_off(lab, "pve1")
    home.file, written = others, len(lab.writes)

    remembered = home.restore()
    (home.homelab.state_folder() / "k3s.json").unlink()
    noted, renamed = home.restore(), home.restore(VM_NAME_1="attic")

    assert_refused(home, remembered, "the backup belongs to a different setup: its cluster has the CA")
    assert remembered.err.endswith(" forget-cluster\n")
    assert_refused(home, noted, f"the cluster of VM {FIRST} (vmid=100)")
    assert_refused(home, renamed, f"its VMs are {FIRST}, and .env has none of them")
    assert lab.writes[written:] == []
