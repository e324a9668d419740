"""The demo's scenarios. Each has an initial state, the commands that a user types, and checks of the result."""

from __future__ import annotations

import shutil
import sys
import uuid
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from dotenv import dotenv_values

from pvelab.demo.stage import Stage, show
from pvelab.demo.volume import CONTENT, NAME, write_file

AGENT_NODE = "pve3"
SERVER_NODES = ("pve1", "pve2")
OLD_ENV = Path(__file__).with_name("old.env")
BAD_ENVS = Path(__file__).with_name("bad_env")


@dataclass(frozen=True, slots=True)
class Scenario:
    """A demo scenario. The first line of the docstring of `play` is the description that users see."""

    name: str
    play: Callable[[Stage], None]
    seed: str
    seed_options: dict[str, str]
    hosts: str
    """The names of the hosts, separated by commas, if they are not the usual three."""
    skips_time: bool
    """homelab and the emulator share a clock that skips the waits."""

    @property
    def description(self) -> str:
        return (self.play.__doc__ or "").splitlines()[0]


SCENARIOS: dict[str, Scenario] = {}


def scenario(
    name: str, seed: str = "fresh", *, hosts: str = "", skips_time: bool = False, **seed_options: str
) -> Callable[[Callable[[Stage], None]], None]:
    """Register the decorated function in SCENARIOS."""

    def add(play: Callable[[Stage], None]) -> None:
        SCENARIOS[name] = Scenario(name, play, seed, seed_options, hosts, skips_time)

    return add


@scenario("begin", seed="bare")
def _begin(stage: Stage) -> None:
    """Build a k3s cluster, and watch it repair itself and keep its data."""
    _create_first_cluster(stage)
    stage.narrate("A pod on k3s-vm-pve3 saves a file in its volume.")
    path = write_file(stage, "k3s-vm-pve3")
    _schedule_repairs_a_crash(stage)
    _rebuild_keeps_the_file(stage, path)
    show(f"\nTo break a cluster yourself and watch its repair, run:\n  {stage.typed_as} --shell")
    show(f"To list the other scenarios, run:\n  {stage.typed_as} --list")
    show("To set up your own hosts, follow the quick start in the README.")


def _create_first_cluster(stage: Stage) -> None:
    stage.lab.shell("pve1", "pvesh create /cluster/backup --all 1 --storage local --schedule 01:00")
    stage.narrate("The hosts have no VM yet. init needs the address of one host, and proposes the VMs in a table.")
    stage.init(stage.lab.network.node(1), "--yes", says=["no problems found"])
    stage.homelab("create-cluster", says=["kubectl get nodes"])
    _all_are_members(stage)
    stage.type_as_shown("kubectl get nodes", says=["k3s-vm-pve1", "Ready"])


def _schedule_repairs_a_crash(stage: Stage) -> None:
    stage.narrate(
        "Turn on self-repair. At home, you would add --on pve1, but an emulated host cannot run homelab. "
        "The demo uses a crontab of its own instead, so yours is not changed."
    )
    stage.schedule()
    disks = _os_disks(stage)
    stage.narrate("At night, k3s-vm-pve2 crashes.")
    stage.lab.power_off(stage.vms()["pve2"].vmid)
    stage.wait_until(lambda: not stage.members()["k3s-vm-pve2"], "k3s reports k3s-vm-pve2 as NotReady")
    stage.narrate("Nobody has to get up. Within two minutes, the schedule runs this command:")
    stage.homelab("--cron", "--every", "2")
    stage.check(_os_disks(stage) == disks, "starting the VM was enough")
    _are_ready(stage, ["pve1", "pve2", "pve3"])


def _rebuild_keeps_the_file(stage: Stage, path: str) -> None:
    stage.narrate("k3s-vm-pve3 misbehaves, so you stop it in Proxmox. A run gives it a new OS:")
    stage.run_hourly_jobs()
    stage.lab.shell("pve3", f"qm stop {stage.vms()['pve3'].vmid}")
    _is_rebuilt(stage)
    stage.narrate("The OS is new. Is the file still in the volume?")
    if shutil.which("ssh"):
        stage.homelab("ssh", "pve3", "sudo", "cat", path, says=[CONTENT])
    stage.check(stage.lab.shell("k3s-vm-pve3", f"cat {path}").strip() == CONTENT, "the file has survived the rebuild")


@scenario("one-host", seed="bare")
def _one_host(stage: Stage) -> None:
    """Create a k3s cluster of three VMs on a single Proxmox host."""
    stage.narrate("Each numbered block in .env describes one VM. To put several on one host, repeat its name:")
    stage.leave_out(*[key for key in stage.env if key.endswith(("_1", "_2", "_3"))])
    stage.change_env(
        NODE_1="pve2",
        STORAGE_1="local-zfs",
        NODE_2="pve2",
        VM_NAME_2="k3s-vm-pve2-2",
        NODE_3="pve2",
        VM_NAME_3="k3s-vm-pve2-3",
        VM_DISK_SIZE="60G",
    )
    stage.homelab("create-cluster", says=["1 server", "2 agents"])
    stage.check(list(stage.vms()) == ["pve2"], "all VMs are on pve2")
    _are_ready(stage, ["pve2", "pve2-2", "pve2-3"])


@scenario("virtual-ip", seed="bare")
def _virtual_ip(stage: Stage) -> None:
    """Create three k3s servers with a virtual IP, which moves when its holder stops."""
    address = stage.lab.network.guest(200)
    stage.narrate("Choose a free address in the subnet of the VMs, outside the router's DHCP range:")
    stage.change_env(K3S_VIP=address)
    stage.homelab("create-cluster", says=["3 servers", f"https://{address}:6443"])
    holders = _holders(stage, address)
    stage.check(len(holders) == 1, "exactly one VM holds the virtual IP")
    stage.narrate(f"The VM on {holders[0]} holds it, and now crashes.")
    stage.lab.power_off(stage.vms()[holders[0]].vmid)
    stage.wait_until(lambda: len(_holders(stage, address)) == 1, "another VM has taken over the virtual IP")
    (successor,) = _holders(stage, address)
    stage.homelab("status", exit_code=1, says=[f"{address} is held by k3s-vm-{successor}"])


@scenario("metallb-cilium", seed="bare")
def _metallb_cilium(stage: Stage) -> None:
    """Create a cluster that is prepared for MetalLB and Cilium."""
    stage.narrate("MetalLB replaces ServiceLB. Cilium replaces flannel and the network policy controller.")
    stage.narrate("Turn these off before you create the cluster, which has only one VM in this scenario:")
    stage.leave_out(*[key for key in stage.env if key.endswith(("_2", "_3"))])
    stage.change_env(K3S_SERVER_ARGS="--disable servicelb --flannel-backend=none --disable-network-policy")
    stage.homelab("create-cluster", says=["waiting for a CNI"])
    stage.check(stage.members() == {"k3s-vm-pve1": False}, "the k3s node is NotReady until you install Cilium")
    daemon_sets = stage.lab.shell("k3s-vm-pve1", "kubectl get daemonsets -n kube-system -o name")
    stage.check("svclb" not in daemon_sets, "ServiceLB is not installed")
    stage.narrate("Install both add-ons yourself. Give MetalLB a pool outside the DHCP range and without K3S_VIP.")


@scenario("fresh")
def _fresh(stage: Stage) -> None:
    """Create a VM on each node and join them all to k3s. A second run changes nothing."""
    stage.narrate("No node has a VM yet.")
    stage.homelab()
    _all_are_members(stage)
    stage.narrate("Running the same command again changes nothing.")
    _changes_nothing(stage)


@scenario("healthy", seed="healthy")
def _healthy(stage: Stage) -> None:
    """Run on a healthy cluster. Nothing changes."""
    stage.narrate("Every Proxmox host has a VM, and every VM is a Ready k3s node.")
    _changes_nothing(stage)


@scenario("stuck", seed="stopped", since="minutes")
def _stuck(stage: Stage) -> None:
    """Rebuild a stopped VM with a new OS. It rejoins k3s as the same node."""
    stage.narrate(f"The VM on {AGENT_NODE} is stopped, so homelab rebuilds it. STOPPED_VM=start would only start it.")
    _is_rebuilt(stage)


@scenario("paused", seed="paused", since="minutes")
def _paused(stage: Stage) -> None:
    """Rebuild a paused VM, which Proxmox lists as running."""
    stage.narrate(f"The VM on {AGENT_NODE} is paused. Proxmox lists it as running; only its qmpstatus says paused.")
    _is_rebuilt(stage)


@scenario("unknown", seed="unknown")
def _unknown(stage: Stage) -> None:
    """Report a broken VM that may still hold data, and leave it unchanged."""
    stage.narrate(
        f"The VM on {AGENT_NODE} could not write to its disk, so Proxmox paused it. A rebuild would not help."
    )
    before = stage.vms()
    stage.homelab(exit_code=3, says=["io-error"])
    stage.check(stage.vms() == before, "no VM was changed")


@scenario("new-node")
def _new_node(stage: Stage) -> None:
    """Add a node with four lines in .env. Its VM joins k3s, and the other VMs are unchanged."""
    stage.narrate(f".env lists two of the three nodes. {AGENT_NODE} is not in it yet.")
    keys = ("NODE_3", "STORAGE_3", "CPU_RATIO_3", "MEMORY_RATIO_3")
    added = {key: stage.env[key] for key in keys} | {"STORAGE_3": stage.env["IMG_STORAGE_3"]}
    stage.leave_out(*[key for key in stage.env if key.endswith("_3")])
    stage.homelab()
    before = stage.vms()
    stage.narrate(f"Add four lines for {AGENT_NODE} to .env:")
    stage.change_env(**added)
    stage.homelab(says=_phrases_for_healthy_vms())
    stage.check(all(stage.vms()[node] == vm for node, vm in before.items()), "the existing VMs are unchanged")
    _all_are_members(stage)


@scenario("resize", seed="healthy")
def _resize(stage: Stage) -> None:
    """Change the memory and cores of a VM, which restarts with its OS and data."""
    stage.narrate("The cluster is healthy, and matches .env:")
    stage.homelab()
    before, disks = stage.vms(), _os_disks(stage)
    stage.narrate(f"Set the new size of the VM on {AGENT_NODE} in .env:")
    stage.change_env(VM_MEMORY_3="5G", VM_CORES_3="2")
    stage.narrate("homelab shows the change and asks before it restarts the VM. --yes skips the question.")
    stage.homelab("--yes")
    config = stage.lab.snapshot()["vms"][before[AGENT_NODE].vmid]["config"]
    stage.check((config["memory"], config["cores"]) == ("5120", "2"), "the VM has 5 GiB of memory and 2 cores")
    restarted = [node for node, vm in stage.vms().items() if vm.pid != before[node].pid]
    stage.check(restarted == [AGENT_NODE], "no other VM was restarted")
    _all_are_back_in_service(stage, disks)


@scenario("host-maintenance", seed="healthy")
def _host_maintenance(stage: Stage) -> None:
    """Drain and stop the VM of a host, reboot the host, and put the VM back in service."""
    disks = _os_disks(stage)
    stage.narrate("pve2 needs a reboot. First, move the pods off its VM and shut the VM down:")
    stage.homelab("stop", "pve2")
    stopped = [node for node, vm in stage.vms().items() if vm.state != "running"]
    stage.check(stopped == ["pve2"], "only the VM on pve2 is stopped")
    stage.check(_cordoned_nodes(stage) == ["k3s-vm-pve2"], "its k3s node is cordoned")
    stage.narrate("pve2 reboots. When it is back, let its VM run pods again:")
    stage.lab.fault("node-down", node="pve2")
    stage.lab.clear_faults()
    stage.homelab("start", "pve2")
    _all_are_back_in_service(stage, disks)


@scenario("dead-host", seed="self-founded")
def _dead_host(stage: Stage) -> None:
    """Lose a host, and bring its VM back on another one from the nightly backup."""
    stage.narrate(f"Each host runs one of three k3s servers. The app {NAME} keeps a file in its volume on k3s-vm-pve3.")
    path = write_file(stage, "k3s-vm-pve3", is_served=True)
    stage.wait_until(lambda: bool(_running_apps(stage)), "the app is running")
    _schedule_backs_up(stage)

    stage.narrate("Now pve3 fails permanently. The other two servers keep k3s working.")
    stage.lab.fault("node-down", node="pve3")
    stage.wait_until(lambda: not stage.members()["k3s-vm-pve3"], "k3s reports k3s-vm-pve3 as NotReady")
    stage.narrate("A host may only be rebooting, so it counts as dead after five minutes. The demo skips them.")
    stage.lab.fault("down-for-long", node="pve3")

    stage.narrate("recover shows what it has found and where the VM will go, and asks. --yes skips the question.")
    stage.homelab("recover", "pve3", "--yes", says=["Proxmox has a backup of k3s-vm-pve3", "Recovered k3s-vm-pve3"])
    stage.check(stage.lab.shell("k3s-vm-pve3", f"cat {path}").strip() == CONTENT, "the file is back")
    stage.check(list(stage.cluster()["members"].values()) == ["voter"] * 3, "etcd has three voting members again")
    _are_ready(stage, ["pve1", "pve2", "pve3"])


@scenario("lost-files", seed="self-founded")
def _lost_files(stage: Stage) -> None:
    """Delete an app's file by mistake, and bring it back from the nightly backup. Then restore its whole volume."""
    stage.narrate(f"The app {NAME} keeps a file in its volume on k3s-vm-pve3.")
    path = write_file(stage, "k3s-vm-pve3", is_served=True)
    stage.wait_until(lambda: bool(_running_apps(stage)), "the app is running")
    _schedule_backs_up(stage)

    stage.narrate("Then the file is deleted by mistake.")
    stage.lab.shell("k3s-vm-pve3", f"rm {path}")
    pods, vms = _running_apps(stage), stage.vms()
    stage.narrate("Without a claim, restore-volume lists what it can bring back:")
    stage.homelab("restore-volume", says=[f"default/{NAME}"])
    stage.narrate("With --list, it shows the volume as it was, and marks what is missing:")
    stage.homelab("restore-volume", f"default/{NAME}", "--list", says=["missing", "note.txt"])
    stage.narrate("With a file's path, it only adds that file, so it asks nothing:")
    stage.homelab("restore-volume", f"default/{NAME}/note.txt")
    stage.check(stage.lab.shell("k3s-vm-pve3", f"cat {path}").strip() == CONTENT, "the file is back")
    stage.check(_running_apps(stage) == pods, "the app has kept running")

    stage.narrate("Later, a bad upgrade of the app damages its files.")
    stage.lab.shell("k3s-vm-pve3", f"echo damaged > {path}")
    stage.narrate("With only a claim, it replaces the whole volume after a question. --yes skips the question.")
    stage.homelab("restore-volume", f"default/{NAME}", "--yes")
    stage.check(stage.lab.shell("k3s-vm-pve3", f"cat {path}").strip() == CONTENT, "the old files are back")
    stage.check(_running_apps(stage) not in ([], pods), "the app runs in a new pod")
    stage.check(stage.vms() == vms, "no VM was restarted")


def _schedule_backs_up(stage: Stage) -> None:
    def has_archive() -> bool:
        return any("-homelab-" in stage.lab.shell(host, "pvesm list local") for host in SERVER_NODES)

    stage.narrate("With `homelab schedule`, each VM that has volumes is backed up at night. It is two o'clock now.")
    stage.begin_night()
    stage.homelab("--cron", "--every", "2")
    stage.wait_until(has_archive, "another host has a backup of k3s-vm-pve3")


def _running_apps(stage: Stage) -> list[str]:
    return stage.lab.shell("k3s-vm-pve3", "kubectl get pods --field-selector=status.phase=Running -o name").split()


@scenario("fire", seed="self-founded", hosts="pve1", skips_time=True, servers="1")
def _fire(stage: Stage) -> None:
    """Lose the only host and the laptop in a fire, and bring a file back from the off-site copy."""
    from pvelab.demo.fire import play  # --list works without the emulator's libraries

    play(stage)


@scenario("tls")
def _tls(stage: Stage) -> None:
    """Fall back to SSH when the Proxmox API is untrusted or down."""
    if stage.via != "ssh":
        stage.narrate(
            "The Proxmox API presents an untrusted certificate. Over SSH, the host keys still identify the nodes."
        )
        _falls_back(stage, "bad-certificate")
    if stage.via is None:
        stage.begin("fresh")
    if stage.via != "api":
        stage.narrate("The API refuses every connection, but SSH works.")
        _falls_back(stage, "api-down")


@scenario("join-fails")
def _join_fails(stage: Stage) -> None:
    """Create the VMs while joining k3s fails, then fix the cause and join them in the next run."""
    stage.narrate("Joining needs a token from the existing k3s server, but sudo asks for a password there.")
    stage.lab.fault("join-fails", how="token-unreadable")
    stage.homelab(exit_code=3)
    _all_are_running(stage)
    stage.narrate("sudo is fixed. Now .env points to an address that has no k3s server:")
    stage.lab.clear_faults()
    address = stage.env["K3S_EXISTING_NODE_IP"]
    stage.change_env(K3S_EXISTING_NODE_IP=address.rpartition(".")[0] + ".99")
    stage.homelab(exit_code=3, says=["K3S_EXISTING_NODE_IP"])
    stage.narrate("With the correct address, the run resumes where the last one stopped:")
    stage.change_env(K3S_EXISTING_NODE_IP=address)
    stage.homelab()
    _all_are_members(stage)


@scenario("no-join")
def _no_join(stage: Stage) -> None:
    """Create the VMs without joining k3s, because no k3s server is configured."""
    stage.narrate("K3S_EXISTING_NODE_IP is not set in .env.")
    stage.leave_out("K3S_EXISTING_NODE_IP")
    stage.homelab(says=["K3S_EXISTING_NODE_IP not set, skipping k3s join"])
    _all_are_running(stage)


@scenario("doctor")
def _doctor(stage: Stage) -> None:
    """Check the requirements with doctor, which explains each problem and changes nothing."""
    stage.narrate("First, store the hosts' certificates, as `init` does. Then check a setup that has no problems.")
    stage.homelab("trust")
    stage.homelab("doctor", says=["no problems found"])
    stage.narrate("Now a bridge is missing, a storage is full, and SSH is down on one node.")
    stage.lab.fault("bridge-missing", node="pve1", bridge="vmbr1")
    stage.lab.fault("storage-full", node="pve2", storage="local-zfs")
    stage.lab.fault("ssh-refused", node="pve3")
    stage.homelab(
        "doctor",
        exit_code=1,
        says=["vmbr1 is missing", "not enough space on storage local-zfs", "systemctl status ssh"],
    )
    stage.check(not stage.lab.writes, "nothing was written")


@scenario("bridge-missing")
def _bridge_missing(stage: Stage) -> None:
    """Report a node that lacks a network bridge, and finish the other nodes."""
    stage.narrate(f"{AGENT_NODE} lacks the bridge vmbr0, which its VM needs.")
    stage.lab.fault("bridge-missing", node=AGENT_NODE)
    stage.homelab(exit_code=3, says=["vmbr0"])
    _only_servers_are_members(stage)


@scenario("node-down")
def _node_down(stage: Stage) -> None:
    """Report a node that is down, and finish the other nodes."""
    stage.narrate(f"{AGENT_NODE} is switched off.")
    stage.lab.fault("node-down", node=AGENT_NODE)
    stage.homelab(exit_code=3, says=[AGENT_NODE])
    _only_servers_are_members(stage)


@scenario("node-join-fails")
def _node_join_fails(stage: Stage) -> None:
    """Report why k3s does not start in one VM, and finish the other nodes."""
    stage.narrate(f"In the VM on {AGENT_NODE}, k3s will crash every time it starts.")
    stage.lab.fault("join-fails", how="k3s-crash", vm=f"k3s-vm-{AGENT_NODE}")
    stage.homelab(exit_code=3, says=[f"k3s-vm-{AGENT_NODE}"])
    _all_are_running(stage)
    _are_ready(stage, SERVER_NODES)


@scenario("power-cut", seed="power-cut")
def _power_cut(stage: Stage) -> None:
    """Start all VMs after a power cut, without rebuilding any."""
    stage.narrate("After a power cut, the hosts have been up for 20 minutes, but every VM is still stopped.")
    before = stage.vms()
    stage.homelab()
    stage.check(_identities(stage) == {n: (v.vmid, v.uuid) for n, v in before.items()}, "no VM was deleted")
    _all_are_members(stage)


@scenario("delete", seed="healthy")
def _delete(stage: Stage) -> None:
    """Delete a VM. The next run creates a new one."""
    stage.narrate(f"The VM on {AGENT_NODE} will be deleted.")
    before = stage.vms()[AGENT_NODE]
    stage.homelab("delete-vm", AGENT_NODE, str(before.vmid), "--yes")
    stage.check(AGENT_NODE not in stage.vms(), "the VM is gone")
    stage.narrate(f"{AGENT_NODE} is still in .env, so the next run creates a new VM on it.")
    stage.homelab()
    _all_are_members(stage)


@scenario("old-env", seed="old-env")
def _old_env(stage: Stage) -> None:
    """Use a .env that was written for the older script, without changing it."""
    stage.take_env(OLD_ENV)
    published = str(dotenv_values(OLD_ENV)["API_TOKEN"])
    token = f"{published.partition('=')[0]}={uuid.uuid4()}"  # every local user can reach the emulator's API
    stage.env_path.write_text(stage.env_path.read_text().replace(published, token))
    stage.lab.accept_token(token)
    variables = ", ".join(stage.variables)
    stage.narrate(f"This .env names real hosts. These variables redirect it to the emulator: {variables}.")
    stage.homelab()
    _all_are_members(stage)


@scenario("bad-env")
def _bad_env(stage: Stage) -> None:
    """List the problems in each of twenty invalid .env files, before contacting any host."""
    stage.narrate("Each file is named after the mistake that it contains.")
    stage.via = None
    requests = len(stage.lab.requests)
    for path in sorted(BAD_ENVS.glob("*.env")):
        for key in stage.take_env(path):
            stage.variables.pop(key, None)  # the file's own value is what is wrong
        problems = stage.lab.readdressed(path.with_suffix(".problems").read_text())
        stage.homelab(exit_code=2, says=problems.splitlines())
    stage.check(len(stage.lab.requests) == requests, "no host was contacted")


def _phrases_for_healthy_vms() -> list[str]:
    """A terminal gets one row for each VM, and a pipe gets the phrases that people grep for."""
    return (
        ["k3s-vm-pve1 ok healthy"] if sys.stdout.isatty() else ["is healthy, skipping", "already in cluster, skipping"]
    )


def _changes_nothing(stage: Stage) -> None:
    writes = len(stage.lab.writes)
    stage.homelab(says=_phrases_for_healthy_vms())
    stage.check(len(stage.lab.writes) == writes, "nothing was written")


def _is_rebuilt(stage: Stage) -> None:
    identities, disks = _identities(stage), _os_disks(stage)
    stage.homelab()
    renewed = [node for node, disk in _os_disks(stage).items() if disk != disks[node]]
    stage.check(_identities(stage) == identities, "every VM kept its VMID and its UUID")
    stage.check(renewed == [AGENT_NODE], f"only the VM on {AGENT_NODE} has a new OS disk")
    _all_are_members(stage)


def _falls_back(stage: Stage, fault: str) -> None:
    stage.lab.fault(fault)
    via, stage.via = stage.via, "auto"
    stage.homelab(says=["using CLI fallback"])
    stage.via = via
    _all_are_members(stage)


def _holders(stage: Stage, address: str) -> list[str]:
    """Return the Proxmox hosts whose VM has the address."""
    running = [node for node, vm in stage.vms().items() if vm.state == "running"]
    return [node for node in running if f'"{address}"' in stage.lab.shell(f"k3s-vm-{node}", "ip -j address show")]


def _identities(stage: Stage) -> dict[str, tuple[int, str]]:
    return {node: (vm.vmid, vm.uuid) for node, vm in stage.vms().items()}


def _os_disks(stage: Stage) -> dict[str, str]:
    return {node: stage.lab.system_disk(vm.vmid) for node, vm in stage.vms().items()}


def _all_are_running(stage: Stage) -> None:
    states = {node.name: stage.vms()[node.name].state for node in stage.lab.spec.nodes if node.name in stage.vms()}
    stage.check(
        len(states) == len(stage.lab.spec.nodes) and set(states.values()) == {"running"},
        "every node has a running VM",
    )


def _all_are_members(stage: Stage) -> None:
    _all_are_running(stage)
    _are_ready(stage, [node.name for node in stage.lab.spec.nodes])


def _all_are_back_in_service(stage: Stage, disks_before: dict[str, str]) -> None:
    stage.check(_os_disks(stage) == disks_before, "no VM was rebuilt")
    stage.check(not _cordoned_nodes(stage), "no k3s node is cordoned")
    _all_are_members(stage)


def _cordoned_nodes(stage: Stage) -> list[str]:
    return [name for name, node in stage.cluster()["nodes"].items() if node["unschedulable"]]


def _only_servers_are_members(stage: Stage) -> None:
    stage.check(sorted(stage.vms()) == sorted(SERVER_NODES), f"there is no VM on {AGENT_NODE}")
    _are_ready(stage, SERVER_NODES)


def _are_ready(stage: Stage, nodes: Sequence[str]) -> None:
    members = stage.members()
    names = [f"k3s-vm-{node}" for node in nodes]
    stage.check(all(members.get(name) for name in names), f"{', '.join(names)} are Ready k3s nodes")
