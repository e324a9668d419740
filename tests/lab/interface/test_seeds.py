"""Each seed is the situation that it is named after, seen by clients of the API and of k3s."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from lab.lab_clients import api, ssh
from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.lab import Lab
from pvelab.seeds.k3s_servers import K3sServers
from pvelab.spec import NoSuchNode

DAY_S = 86_400


def vms(lab: Lab) -> dict[str, dict[str, Any]]:
    """Each VM's status/current by name, with its node and configuration."""
    found: dict[str, dict[str, Any]] = {}
    for node in api(lab).nodes.get():
        for listed in api(lab).nodes(node["node"]).qemu.get():
            one = api(lab).nodes(node["node"]).qemu(listed["vmid"])
            found[listed["name"]] = one.status.current.get() | {"node": node["node"], "config": one.config.get()}
    return found


def states(lab: Lab) -> dict[str, str]:
    """Each VM's qmpstatus."""
    return {name: vm["qmpstatus"] for name, vm in vms(lab).items()}


def ready(lab: Lab) -> dict[str, bool]:
    """Each Kubernetes Node's readiness."""
    return {name: node["ready"] for name, node in lab.snapshot()["k3s"][0]["nodes"].items()}


ALL_RUN = {"k3s-vm-pve1": "running", "k3s-vm-pve2": "running", "k3s-vm-pve3": "running"}


def test_fresh_has_no_vm_and_one_server_outside(lab: Lab) -> None:
    assert vms(lab) == {}
    assert ready(lab) == {"k3s-server": True}


def test_bare_has_nodes_and_nothing_else(lab):
    lab.reset("bare")

    assert vms(lab) == {}
    assert lab.snapshot()["k3s"] == []
    assert "K3S_EXISTING_NODE_IP" not in lab.env
    assert not Path(lab.env["KUBECONFIG"]).exists()


def test_healthy_has_two_servers_and_an_agent_all_ready(lab: Lab) -> None:
    lab.reset("healthy")
    assert states(lab) == ALL_RUN
    assert ready(lab) == dict.fromkeys(("k3s-server", *ALL_RUN), True)
    members = lab.snapshot()["k3s"][0]["members"]
    assert {name.rpartition("-")[0]: kind for name, kind in members.items()} == {
        "k3s-server": "voter",
        "k3s-vm-pve1": "voter",
        "k3s-vm-pve2": "voter",
    }


@pytest.mark.parametrize(("disks", "sizes"), [(2, {"scsi0": "10G", "scsi20": "10G"}), (1, {"scsi0": "20G"})])
def test_healthy_vms_are_ordinary_cloud_init_vms_that_match_their_k3s_nodes(
    lab: Lab, disks: int, sizes: dict[str, str]
) -> None:
    lab.reset("healthy", disks=disks)
    nodes = lab.snapshot()["k3s"][0]["nodes"]
    for name, vm in vms(lab).items():
        config = vm["config"]
        role = "agent" if name == "k3s-vm-pve3" else "server"
        tags = f"homelab;homelab-{role}" if disks == 2 else "homelab"
        assert (config["tags"], config["onboot"], config["agent"]) == (tags, 1, "1")
        assert {key: config[key].rpartition("size=")[2] for key in config if re.fullmatch(r"scsi\d+", key)} == sizes
        assert "cicustom" not in config
        assert config["smbios1"] == f"uuid={nodes[name]['uuid']}"


def test_healthy_guests_accept_the_user_key_and_respond_through_the_agent(lab: Lab) -> None:
    lab.reset("healthy")
    found = api(lab).nodes("pve3").qemu(102).agent("network-get-interfaces").get()
    address = found["result"][1]["ip-addresses"][0]["ip-address"]
    hostname = api(lab).nodes("pve3").qemu(102).agent("file-read").get(file="/etc/hostname")
    assert address.startswith(lab.network.guest_prefix)
    assert hostname["content"] == "k3s-vm-pve3\n"


def test_healthy_seed_is_three_days_old_and_has_no_running_tasks(lab: Lab) -> None:
    lab.reset("healthy")
    now = lab.look(lambda world: world.clock.now())
    tasks = api(lab).nodes("pve1").tasks.get()
    assert {task["type"] for task in tasks} == {"qmcreate", "resize", "qmstart"}
    assert all(2.9 * DAY_S < now - task["endtime"] < 3 * DAY_S for task in tasks)
    assert 2.9 * DAY_S < vms(lab)["k3s-vm-pve1"]["uptime"] < 3 * DAY_S
    assert api(lab).nodes("pve1").status.get()["uptime"] == 30 * DAY_S


def test_healthy_leaves_neither_image_nor_snippet_on_the_nodes(lab: Lab) -> None:
    lab.reset("healthy")
    assert lab.snapshot()["files"] == {"pve1": {}, "pve2": {}, "pve3": {}}
    assert lab.requests == []


def test_healthy_can_leave_nodes_out(lab: Lab) -> None:
    lab.reset("healthy", without="pve1+pve3")
    assert states(lab) == {"k3s-vm-pve2": "running"}
    assert ready(lab) == {"k3s-server": True, "k3s-vm-pve2": True}


@pytest.mark.parametrize(("by", "newest_task"), [("crash", "qmstart"), ("stop", "qmstop")])
def test_stopped_is_healthy_except_for_the_agent_vm(lab: Lab, by: str, newest_task: str) -> None:
    lab.reset("stopped", by=by)
    assert states(lab) == ALL_RUN | {"k3s-vm-pve3": "stopped"}
    assert ready(lab)["k3s-vm-pve3"] is False
    assert api(lab).nodes("pve3").tasks.get(vmid=102)[0]["type"] == newest_task


def test_stopped_server_is_healthy_except_for_one_server(lab: Lab) -> None:
    lab.reset("stopped-server")
    assert states(lab) == ALL_RUN | {"k3s-vm-pve1": "stopped"}
    assert ready(lab) == {"k3s-server": True, "k3s-vm-pve1": False, "k3s-vm-pve2": True, "k3s-vm-pve3": True}


def test_a_paused_vm_is_running_for_the_api_and_paused_for_qemu(lab: Lab) -> None:
    lab.reset("paused")
    vm = vms(lab)["k3s-vm-pve3"]
    assert (vm["status"], vm["qmpstatus"]) == ("running", "paused")
    assert ready(lab)["k3s-vm-pve3"] is False


@pytest.mark.parametrize("uptime_s", [1200, 300])
def test_after_a_power_cut_the_hosts_are_up_and_their_vms_are_not(lab: Lab, uptime_s: int) -> None:
    lab.reset("power-cut", host_uptime_s=uptime_s)
    assert set(states(lab).values()) == {"stopped"}
    assert {api(lab).nodes(node).status.get()["uptime"] for node in ("pve1", "pve2", "pve3")} == {uptime_s}
    started = api(lab).nodes("pve2").tasks.get(vmid=101, typefilter="qmstart")[0]["starttime"]
    assert started < lab.look(lambda world: world.nodes["pve2"].booted_at)


def test_a_power_cut_leaves_etcd_without_its_quorum(lab: Lab) -> None:
    lab.reset("power-cut")
    server = f"ubuntu@{lab.env['K3S_EXISTING_NODE_IP']}"
    assert ssh(lab, server, "sudo -n k3s kubectl get nodes --request-timeout=5s").returncode != 0


@pytest.mark.parametrize("state", ["io-error", "internal-error", "guest-panicked", "prelaunch"])
def test_unknown_seed_has_an_inconclusive_qemu_state(lab: Lab, state: str) -> None:
    lab.reset("unknown", state=state)
    vm = vms(lab)["k3s-vm-pve3"]
    assert (vm["status"], vm["qmpstatus"]) == ("running", state)


def test_unknown_can_also_be_a_lock(lab: Lab) -> None:
    lab.reset("unknown", lock="backup")
    assert vms(lab)["k3s-vm-pve3"]["lock"] == "backup"
    text = ssh(lab, f"root@{lab.network.node(1)}", "cat /etc/pve/nodes/pve3/qemu-server/102.conf").stdout
    assert "lock: backup\n" in text


def test_half_built_has_a_vm_that_was_never_finished(lab: Lab) -> None:
    lab.reset("half-built")
    vm = vms(lab)["k3s-vm-pve3"]
    assert (vm["status"], vm["config"]["tags"]) == ("stopped", "homelab;homelab-unfinished")
    assert "size=3584M" in vm["config"]["scsi0"]
    assert [task["type"] for task in api(lab).nodes("pve3").tasks.get(vmid=102)] == ["qmcreate"]


def test_old_env_has_the_nodes_from_the_example_of_the_old_script(lab: Lab) -> None:
    lab.reset("old-env")
    assert {name: lab.env[name] for name in ("NODE_1", "NODE_2", "IMG_STORAGE_2")} == {
        "NODE_1": "pve",
        "NODE_2": "fun-bedbug",
        "IMG_STORAGE_2": "local-zfs",
    }
    bridges = {
        node: [one["iface"] for one in api(lab).nodes(node).network.get(type="bridge")]
        for node in ("pve", "fun-bedbug")
    }
    assert bridges == {"pve": ["vmbr0", "vmbr1"], "fun-bedbug": ["vmbr0"]}
    lab.reset()
    assert lab.env["NODE_1"] == "pve1"


@pytest.mark.parametrize(
    ("options", "roles", "snippet"),
    [
        ({"servers": 2}, ["server", "server", "agent"], "user=local:snippets/k3s-node.yaml"),
        ({"servers": 1, "datastore": "sqlite", "vms": 2, "snippet": 0}, ["server", "agent"], None),
    ],
)
def test_vms_of_an_earlier_script_are_ready_nodes_without_any_mark_of_homelab(lab, options, roles, snippet):
    lab.reset("earlier-script", **options)

    found = vms(lab)

    assert ready(lab) == dict.fromkeys(found, True)
    assert ["server" if name in lab.k3s_servers else "agent" for name in sorted(found)] == roles
    assert bool(lab.snapshot()["k3s"][0]["members"]) == ("datastore" not in options)
    for name, vm in found.items():
        assert not {"tags", "description", "onboot", "scsi20"} & set(vm["config"])
        assert vm["config"].get("cicustom") == snippet
        assert "/etc/rancher/k3s/config.yaml" not in lab.files(name)


@pytest.mark.parametrize(("seed", "has_import"), [("bare", True), ("earlier-script", False)])
def test_only_the_hosts_of_a_new_owner_allow_import_content(lab: Lab, seed: str, has_import: bool) -> None:
    lab.reset(seed)

    assert ("local " in lab.shell("pve1", "pvesm status --content import")) == has_import


@pytest.mark.parametrize(
    ("seed", "options", "said"),
    [
        ("healthy", {"without": "nobody"}, "no node 'nobody'"),
        ("stopped", {"by": "magic"}, "by=magic: give crash or stop"),
        ("unknown", {"state": "fine"}, "state=fine: give io-error"),
        ("fresh", {"extra": "1"}, "seed fresh has no option 'extra'"),
        ("earlier-script", {"vms": "4"}, "vms=4: give 1 to 3"),
        ("earlier-script", {"vms": "2"}, "servers=3: give 1 to 2"),
        ("earlier-script", {"datastore": "sqlite"}, "give etcd, or sqlite with servers=1"),
    ],
)
def test_invalid_option_is_refused(lab: Lab, seed: str, options: dict[str, str], said: str) -> None:
    with pytest.raises((UnknownChoice, NoSuchNode), match=said):
        lab.reset(seed, **options)


def test_seed_that_a_script_registers_replaces_the_one_of_that_name_with_its_options():
    def own(_site, size=1): ...

    seeds = Catalogue("seed")
    seeds.add("home", plan=K3sServers)(print)
    seeds.add("home")(own)

    assert seeds.choose("home", {"size": 2}) == (own, {"size": 2})


@pytest.mark.parametrize("seed", ["healthy", "self-founded", "half-built"])
def test_notes_of_each_vm_with_the_tag_homelab_say_that_homelab_has_created_it(lab: Lab, seed: str) -> None:
    """This matches the VMs that homelab creates."""
    lab.reset(seed)

    configs = [vm["config"] for vm in vms(lab).values()]

    assert ["homelab" in one["tags"].split(";") for one in configs] == [True] * 3
    assert [one["description"].partition(".")[0] for one in configs] == ["Made by homelab"] * 3


def test_a_seed_is_the_same_every_time_except_for_secrets(lab: Lab) -> None:
    def vms():
        """Their notes have the hash of the cluster's CA, a host key and the time, which are new each time."""
        found = lab.snapshot()["vms"]
        for vm in found.values():
            vm["config"]["description"] = re.sub(
                r"(k3s cluster|ssh-ed25519|in use since) \S+", r"\1", vm["config"]["description"]
            )
        return found

    lab.reset("healthy")
    first = vms()
    lab.reset("healthy")
    assert vms() == first


def test_vm_that_stopped_minutes_ago_has_a_recent_copy_of_its_user_data(lab: Lab) -> None:
    lab.reset("stopped", since="minutes")

    data_disk = lab.snapshot()["vms"][102]["config"]["scsi20"].partition(",")[0]
    saved_at = int(lab.read_volume(data_disk, "/belongings/saved-at"))
    assert 0 < lab.look(lambda world: world.clock.now()) - saved_at < 3600
    lab.reset("paused", since="minutes", disks=1)
    with pytest.raises(UnknownChoice, match="give days or minutes"):
        lab.reset("stopped", since="weeks")
