"""Finding a VM's address, and verifying that it is the VM that answers there."""

import pytest

from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import NAME, ONLY_PVE3, address, change, ready_members, take_out, vm_on, work_on

QUICK = {**ONLY_PVE3, "VM_START_TIMEOUT": "30"}


def logins(lab, name):
    return [request.what for request in lab.requests if request.via == "ssh" and request.node == name]


def static(lab, number):
    return {"CLOUD_IP_CONFIG_3": f"ip={lab.network.guest(number)}/16,gw={lab.network.guest(254)}"}


def test_vm_whose_agent_never_answers_is_found_through_its_node_and_known_the_next_time(lab, homelab, via):
    lab.fault("agent-missing")

    run = homelab("--via", via, **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}
    take_out(lab, NAME)
    again = homelab("--via", via, **QUICK)
    assert again.exit_code == 0, again.text
    assert f"{NAME} joined cluster again as agent" in again.out
    assert "learned" not in again.err


@pytest.mark.parametrize(
    ("fault", "cure"),
    [
        ("ssh-refused", "On pve3, run:\n    systemctl status ssh"),
        ("no-forwarding", "AllowTcpForwarding yes"),
        ("no-ipv6", "on pve3:\n    sysctl -w net.ipv6.conf.vmbr0.disable_ipv6=0"),
    ],
)
def test_new_dhcp_vm_is_refused_immediately_when_the_node_cannot_reach_its_guests(
    lab, homelab, shared_clock, fault, cure
):
    lab.fault(fault, node="pve3")
    began = shared_clock.now()

    run = homelab("--via", "api", **ONLY_PVE3)

    assert run.exit_code == 1, run.text
    assert "pve3: homelab would be unable to find a new VM on the network: the VM uses DHCP" in run.err
    assert cure in run.err
    assert "To avoid DHCP, set CLOUD_IP_CONFIG_3 to a static address" in run.err
    assert lab.snapshot()["vms"] == {}
    assert work_on(lab) == []
    assert shared_clock.now() - began < 30


@pytest.mark.parametrize("fault", ["ssh-refused", "no-ipv6"])
def test_new_vm_with_a_static_address_joins_when_the_node_cannot_reach_its_guests(lab, homelab, fault):
    lab.fault(fault, node="pve3")

    run = homelab("--via", "api", **ONLY_PVE3, **static(lab, 77))

    assert run.exit_code == 0, run.text
    assert ready_members(lab) == {"k3s-server", NAME}


def power_tasks(lab):
    posts = (request.path for request in lab.requests if request.method == "POST")
    return [path.rpartition("/")[2] for path in posts if "/100/status/" in path]


@with_sparse_polling
def test_new_os_that_ignores_its_static_address_at_first_gets_a_second_boot(lab, homelab):
    lab.fault("late-address")

    created = homelab("--via", "api", **ONLY_PVE3, **static(lab, 77))

    assert created.exit_code == 0, created.text
    assert power_tasks(lab) == ["start", "shutdown", "start"]

    rebuilt = homelab("rebuild", NAME, "--yes", **ONLY_PVE3, **static(lab, 77))

    assert rebuilt.exit_code == 0, rebuilt.text
    assert (address(lab, NAME), NAME in ready_members(lab)) == (lab.network.guest(77), True)


@with_sparse_polling
def test_new_os_that_stays_silent_at_its_static_address_is_restarted_only_once(lab, homelab):
    lab.fault("late-address", boots=9)

    runs = [homelab("--via", "api", **QUICK, **static(lab, 77)) for _ in range(2)]

    assert [run.exit_code for run in runs] == [3, 3], runs[-1].text
    assert power_tasks(lab) == ["start", "shutdown", "start"]


@with_sparse_polling
def test_slow_first_boot_is_not_cut_off_for_a_second_one(lab, homelab):
    lab.fault("slow-boot", machine=NAME, seconds=600)

    run = homelab("--via", "api", **QUICK, **static(lab, 77))

    assert (run.exit_code, "The VM may still be booting" in run.text) == (3, True), run.text
    assert power_tasks(lab) == ["start", "shutdown"]
    assert ("26.04" in run.text, "qemu-server" in run.text) == (False, False), run.text


@pytest.mark.parametrize("has_agent", [True, False])
def test_older_vm_is_found_by_its_agent_if_the_node_refuses_ssh(lab, homelab, has_agent):
    lab.reset("unjoined")
    assert homelab("--via", "api", **ONLY_PVE3).exit_code == 0
    take_out(lab, NAME)
    lab.fault("ssh-refused", node="pve3")
    if not has_agent:
        lab.fault("agent-missing", vm=NAME)

    run = homelab("--via", "api", **QUICK)

    assert run.exit_code == (0 if has_agent else 3), run.text
    assert (NAME in ready_members(lab)) == has_agent
    told = (
        f"VM {NAME} (vmid=100): cannot determine its address: the VM uses DHCP, no guest agent reports the "
        "address, and SSH"
    )
    assert (told in run.err) != has_agent


def test_vm_in_a_vlan_has_to_have_an_agent_or_a_static_address(lab, homelab):
    lab.reset("unjoined")
    assert homelab(**ONLY_PVE3).exit_code == 0
    take_out(lab, NAME)
    lab.fault("agent-missing", vm=NAME)
    change(lab, 100, net0=f"{vm_on(lab, 'pve3')[1]['config']['net0']},tag=20")

    run = homelab(**QUICK)

    assert run.exit_code == 3, run.text
    assert "pve3 is not on the same network as the VM: net0: virtio=" in run.err
    remedy = f"poetry run python -m homelab.main --env {homelab.home}/lab.env rebuild {NAME}"
    assert "set CLOUD_IP_CONFIG_3 to a static address, and rebuild the VM:" in run.err
    assert remedy in run.err


@pytest.mark.filterwarnings("ignore::pytest.PytestUnhandledThreadExceptionWarning")
def test_address_of_another_vm_is_noticed_before_anything_is_installed_there(lab, homelab):
    with killed_at_command("ping -c 1"):
        homelab(**ONLY_PVE3)
    assert homelab(NODE_ENABLED_2="0", NODE_ENABLED_3="0").exit_code == 0
    before = logins(lab, "k3s-vm-pve1")

    settings = {"CLOUD_IP_CONFIG_3": f"ip={address(lab, 'k3s-vm-pve1')}/16"}
    change(lab, 100, ipconfig0=settings["CLOUD_IP_CONFIG_3"])

    run = homelab(**ONLY_PVE3, **settings)

    assert run.exit_code == 3, run.text
    assert f"VM {NAME} (vmid=100): another machine is using its address" in run.err
    assert "learned" not in run.err
    assert logins(lab, "k3s-vm-pve1") == [*before, "ip -j address show"]
    assert ready_members(lab) == {"k3s-server", "k3s-vm-pve1"}


def test_vm_that_gets_no_address_is_not_called_broken(homelab, monkeypatch):
    """--replace alone would give the same result again."""
    monkeypatch.setattr("homelab.guest.access.login.find_routable_address", lambda *_: "")

    run = homelab(**ONLY_PVE3, VM_START_TIMEOUT="60")

    assert run.exit_code == 3, run.text
    assert "a DHCP server on vmbr0. If there is none, set CLOUD_IP_CONFIG_3 to a static address" in run.err


def test_vlan_can_be_given_in_linux_notation(lab, homelab, via):
    in_vlan = {**ONLY_PVE3, "NETWORK_IFACES_3": "vmbr0.40"}

    with_dhcp = homelab("--via", via, **in_vlan)

    assert (with_dhcp.exit_code, lab.snapshot()["vms"]) == (1, {}), with_dhcp.text
    assert "can only be discovered through its Proxmox host: pve3 is not in VLAN 40" in with_dhcp.err
    assert "set CLOUD_IP_CONFIG_3 to a static address" in with_dhcp.err
    run = homelab("--via", via, **in_vlan, **static(lab, 77))
    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve3")[1]["config"]["net0"].endswith(",bridge=vmbr0,tag=40")
    assert NAME in ready_members(lab)
    again = homelab("--via", via, **in_vlan, **static(lab, 77))
    assert ("is healthy, skipping." in again.out, "NETWORK_IFACES_3" in again.text) == (True, False), again.text


def test_vm_moves_to_a_vlan_at_its_next_rebuild(lab, homelab):
    settings = {**ONLY_PVE3, **static(lab, 77)}
    assert homelab(**settings).exit_code == 0
    card = vm_on(lab, "pve3")[1]["config"]["net0"]
    settings["NETWORK_IFACES_3"] = "vmbr0.40"
    noted = homelab(**settings)
    assert (noted.exit_code, "NETWORK_IFACES_3" in noted.text) == (0, True), noted.text

    run = homelab("--replace", NAME, **settings)

    assert run.exit_code == 0, run.text
    assert vm_on(lab, "pve3")[1]["config"]["net0"] == f"{card},tag=40"


def test_vm_that_this_machine_has_never_logged_in_to_is_waited_for_through_its_agent(lab, homelab):
    """Earlier versions wrote no host key into its notes."""
    lab.reset("healthy", disks=1)
    take_out(lab, NAME)
    lab.shell("pve3", "qm stop 102 && qm start 102")

    run = homelab(**ONLY_PVE3)

    assert run.exit_code == 0, run.text
    why = "because this machine does not know the SSH host key of the VM yet"
    assert f"{NAME}: waiting for the guest agent to report the address, {why}\n" in run.err
