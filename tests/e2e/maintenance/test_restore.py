"""A lost cluster of three servers and an agent is restored from the file that `backup` created."""

import posixpath
import shlex
import signal

import pytest
import yaml

from support.scenarios.interruptions import Ending, killed, killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.other_sizes import lab_with_nodes
from support.scenarios.saved_home import FIRST, SavedHome, lines_for_vm, volume_of
from support.scenarios.world import before, k3s, power_off, ready_members, voters

pytestmark = with_sparse_polling


NODES = ("pve1", "pve2", "pve3", "pve4")
SECOND, THIRD, AGENT = "k3s-vm-pve2", "k3s-vm-pve3", "k3s-vm-pve4"
CONFIG = "/etc/rancher/k3s/config.yaml"
SERVER_DATA = "/var/lib/rancher/k3s/server"


@pytest.fixture(scope="module")
def four_nodes(shared_clock, processes, tmp_path_factory):  # noqa: ARG001 - they have to be there before a lab
    with lab_with_nodes(4, tmp_path_factory.mktemp("four_nodes"), shared_clock) as lab:
        yield lab


@pytest.fixture
def lab(four_nodes):
    four_nodes.reset("self-founded")
    return four_nodes


@pytest.fixture
def home(lab, homelab):
    """The first server and the agent have a volume each."""
    home = SavedHome(lab, homelab)
    home.add_volume(FIRST, "db-0")
    home.add_volume(AGENT, "web-0")
    return home


def own_files(name):
    service = "k3s-agent" if name == AGENT else "k3s"
    return {
        "/etc/rancher/k3s/config.yaml.d/my settings.yaml": f"kubelet-arg: [max-pods=25{name[-1]}]",
        "/etc/rancher/k3s/registries.yaml": "configs: {nas: {tls: {ca_file: /etc/own/nas.pem}}}",
        "/etc/own/nas.pem": name,
        "/var/lib/rancher/k3s/agent/pod-manifests/kube-vip.yaml": "kind: Pod",
        "/var/lib/rancher/k3s/agent/etc/containerd/config.toml.tmpl": "version = 2",
        f"/etc/systemd/system/{service}.service.d/limits.conf": "[Service]",
        **({} if name == AGENT else {f"{SERVER_DATA}/manifests/apps/{name}.yaml": "kind: List"}),
    }


def customize(lab, name):
    for path, text in own_files(name).items():
        lab.shell(name, f"mkdir -p {posixpath.dirname(path)}; echo '{text}' > '{path}'; chmod 640 '{path}'")
    lab.shell(
        name, f"echo 'resolv-conf: /etc/{name}.conf' >> {CONFIG}; echo GOGC=5{name[-1]} > {unit_environment(name)}"
    )


def unit_environment(name):
    return f"/etc/systemd/system/{'k3s-agent' if name == AGENT else 'k3s'}.service.env"


def own_configuration(lab, name):
    """Return the node's files with their modes, and the settings in config.yaml that do not say how it joined."""
    paths = shlex.join([*own_files(name), unit_environment(name)])
    settings = yaml.safe_load(lab.shell(name, f"cat {CONFIG}"))
    own = {key: value for key, value in settings.items() if key not in ("server", "token")}
    return lab.shell(name, f"cat {paths}; stat -c '%a %n' {paths}"), own


@pytest.mark.core
def test_cluster_comes_back_from_the_file_alone_and_pods_wait_for_their_volumes(lab, home):
    lab.shell(FIRST, f"k3s kubectl label node {AGENT} disk=fast")
    for name in (FIRST, SECOND, AGENT):
        customize(lab, name)
    configurations = {name: own_configuration(lab, name) for name in (FIRST, SECOND, AGENT)}
    home.save()
    lab.fault("burnt-down")

    run = home.restore()

    assert run.exit_code == 0, run.text
    assert run.out.splitlines()[-1] == "  kubectl get nodes"
    assert "Cluster restored in " in run.out and ": 3 servers, 1 agent, k3s " in run.out
    assert run.out.count(" is Ready: ") == len(NODES)
    assert {name: own_configuration(lab, name) for name in configurations} == configurations
    home.assert_is_back()
    assert k3s(lab)["nodes"][AGENT]["labels"]["disk"] == "fast"
    home.let_pods_try_again()
    assert (home.phase("db-0"), home.phase("web-0")) == ("Pending", "Pending")

    with_data, _, _, empty = lines_for_vm(run.err)
    lab.shell(FIRST, f"{with_data} || true")  # too early, as there is no copy yet
    home.let_pods_try_again()

    assert lab.shell(FIRST, f"stat -c %F {volume_of('db-0')}").startswith("regular")
    assert home.phase("db-0") == "Pending"

    lab.shell(FIRST, f"mkdir {volume_of('db-0')}.new; echo copied > {volume_of('db-0')}.new/file; {with_data}")
    lab.shell(AGENT, empty)
    home.let_pods_try_again()

    assert (home.phase("db-0"), home.phase("web-0")) == ("Running", "Running")
    assert lab.shell(FIRST, f"cat {volume_of('db-0')}/file") == "copied\n"

    written = len(lab.writes)
    again = home.restore()

    assert again.exit_code == 1
    assert "cannot restore while a k3s server is running" in again.err
    assert lab.writes[written:] == []


def test_vms_from_proxmox_backups_join_with_their_volumes_and_never_run_their_old_cluster(lab, home):
    lab.shell(AGENT, "mkdir -p /srv/files /srv/pinned")
    bring_back = home.save_vms(*NODES)
    home.add_volume(AGENT, "newer-0")
    home.add_pod("roaming", AGENT, "/srv/files", owner="ReplicaSet")
    home.add_pod("pinned", AGENT, "/srv/pinned", nodeSelector={"kubernetes.io/hostname": AGENT})
    home.save()
    lab.fault("burnt-down")
    bring_back()
    steps = []
    lab.on_request(lambda one: steps.extend(filter(one.path.endswith, ["/status/start"])))
    lab.on_request(lambda one: steps.extend(word for word in ["k3s-killall.sh"] if one.command_line.endswith(word)))

    run = home.restore()

    assert run.exit_code == 0, run.text
    home.assert_is_back()
    assert steps[:8] == ["/status/start", "k3s-killall.sh"] * 4
    home.let_pods_try_again()
    assert [home.phase(pod) for pod in ("db-0", "web-0", "newer-0")] == ["Running", "Running", "Pending"]
    assert run.err.count("their volume is not on") == 1
    assert run.err.count(f"their volume was on {AGENT}") == 1
    assert [vm for vm in (FIRST, SECOND, THIRD) if f"ssh {vm} 'sudo rm /srv/files " not in run.err] == []
    assert lab.shell(SECOND, "ls /srv; stat -c %F /srv/files") == "files\nregular empty file\n"
    for vm, pod in ((FIRST, "db-0"), (AGENT, "web-0")):
        assert lab.shell(vm, f"cat {volume_of(pod)}/file") == "precious\n"
    for server in (FIRST, SECOND, THIRD):
        assert {"etcd", "token"} <= set(lab.shell(server, f"ls {SERVER_DATA}/db.before-*").split())


def test_surviving_vms_are_reused_and_a_node_that_does_not_return_is_removed(lab, home):
    """One server is stopped, the agent still runs, and the third host is gone with its VM."""
    home.save()
    lab.fault("burnt-down", nodes="pve1+pve3")
    power_off(lab, "pve2")
    lab.fault("node-down", node="pve3")

    unknown = home.restore()
    unconfirmed = home.restore(NODE_ENABLED_3="0")

    assert unknown.exit_code == 1
    assert f"cannot confirm that VM {THIRD} is stopped or deleted" in unknown.err and "NODE_ENABLED_3=0" in unknown.err
    assert unconfirmed.exit_code == 2
    assert unconfirmed.err.endswith(f"add: --off {THIRD}\n")
    assert len(lab.snapshot()["vms"]) == 2

    lab.fault("storage-full", node="pve2", storage="local-zfs")
    run = home.restore("--off", THIRD, NODE_ENABLED_3="0")

    assert run.exit_code == 3, run.text
    assert "the cluster has only two voting servers" in run.err
    assert "warning: the cluster has" not in run.err
    assert "warning: storage local-zfs on pve2" in run.err
    assert ready_members(lab) == set(k3s(lab)["nodes"]) == {FIRST, SECOND, AGENT}
    assert voters(lab) == [FIRST, SECOND]
    assert f"{THIRD}.node-password.k3s" not in k3s(lab)["secrets"]
    assert lab.shell(AGENT, f"cat {volume_of('web-0')}/file") == "precious\n"


@pytest.mark.parametrize(
    "interruptions",
    [
        (
            killed("POST", "/nodes/pve1/qemu", after=True),
            killed_at_command("rm -f /var/lib/rancher/k3s/server/homelab-restore.snapshot"),
        ),
        (killed("POST", r"/nodes/pve3/qemu/\d+/status/start", after=True), killed_at_command("k3s token create")),
    ],
    ids=["vm-created-then-snapshot-loaded", "old-server-started-then-joining"],
)
def test_restore_that_is_killed_twice_resumes_and_runs_do_nothing_meanwhile(lab, home, interruptions):
    bring_back = home.save_vms("pve2", "pve3")
    home.save()
    lab.fault("burnt-down")
    bring_back()

    for interruption in interruptions:
        with interruption:
            home.restore()
        written = len(lab.writes)
        manual, scheduled = home(), home("--cron")
        assert (manual.exit_code, scheduled.exit_code) == (1, 1)
        assert f" restore {home.file}\n" in manual.err
        assert (f" restore {home.file}\n" in scheduled.err) == (interruption is interruptions[0]), "it reports once"
        assert lab.writes[written:] == []

    again = home.restore()

    assert again.exit_code == 0, again.text
    assert again.err.count("their volume is not on") == 2
    home.assert_is_back()


def test_vm_that_no_longer_boots_is_rebuilt_during_the_restore_and_keeps_its_volume(lab, home):
    home.save()
    lab.fault("broken-system", vm=FIRST)
    power_off(lab, *NODES)
    assert f" rebuild {FIRST}\n" in home.restore().err

    rebuilt = home("rebuild", FIRST, "--yes")

    assert rebuilt.exit_code == 0, rebuilt.text
    assert "qm shutdown 100" in home.restore().err, "a server that the restore has not started may run a cluster"
    lab.shell("pve1", "qm shutdown 100")
    run = home.restore()
    assert run.exit_code == 0, run.text
    home.assert_is_back()


def test_ctrl_c_prints_the_command_to_resume(lab, home):
    home.save()
    power_off(lab, *NODES)
    before(lab, lambda one: "k3s-killall.sh" in one.command_line, Ending(signal.SIGINT).give)

    run = home.restore()

    assert run.exit_code == 130
    assert run.err.endswith(f" restore {home.file}\n")
    assert "an earlier `homelab restore` is not finished" in home("status").out
    assert [vm["status"] for vm in lab.snapshot()["vms"].values()] == ["running", "stopped", "stopped", "stopped"]
