"""For random edits of `.env` and random changes in Proxmox, a run changes exactly the VM settings that `plan` lists."""

from __future__ import annotations

import json
import random

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import BOOT_ID, succeeds
from support.scenarios.world import all_ready, change, power_off, vm_on

VM = "k3s-vm-pve1"
SEED = 407
ROUNDS = 4
SUBJECTS = {"balloon": "balloon option", "numa": "numa option", "cpu": "CPU type", "nameserver": "DNS servers"}


def list_choices(lab: Lab) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
    """Return the values that each key can get in `.env`, and those that each option can get in Proxmox."""
    routers = [lab.network.guest(number) for number in (254, 253, 252)]
    addresses = [f"ip={lab.network.guest(150)}/24,gw={router}" for router in routers]
    in_env = {
        "VM_CORES_1": ["", "1", "3"],
        "CPU_RATIO_1": ["", "0.25", "1"],
        "VM_MEMORY_1": ["", "3G", "5G"],
        "MEMORY_RATIO_1": ["", "0.25", "0.375"],
        "VM_CPU_TYPE": ["", "host", "x86-64-v3"],
        "VM_DISK_SIZE_1": ["", "40G", "50G"],
        "NETWORK_IFACES_1": ["", "vmbr0,vmbr1", "vmbr0,vmbr1.40"],
        "CLOUD_IP_CONFIG_1": [*addresses[:2], ""],
        "CLOUD_NAMESERVER": ["", routers[0], ",".join(routers)],
        "VM_OPTIONS_1": ["", "--balloon 1024 --tags k3s", "--balloon 0 --numa 1 --tags gpu"],
    }
    in_proxmox = {
        "balloon": ["512"],
        "cores": ["2", "4"],
        "memory": ["2048", "7168"],
        "cpu": ["x86-64-v2"],
        "ipconfig0": addresses[2:],
        "nameserver": routers[1:],
    }
    return in_env, in_proxmox


def split(text: str) -> dict[str, str]:
    return dict(part.partition("=")[::2] for part in text.split(","))


def read_values(lab: Lab) -> set[tuple[str, str]]:
    """Return the VM's whole configuration, in the words of a plan."""
    config = {SUBJECTS.get(key, key): str(value) for key, value in vm_on(lab, "pve1")[1]["config"].items()}
    disk, card, ip_config = (split(config[key]) for key in ("scsi20", "net1", "ipconfig0"))
    config |= {
        "memory": f"{round(int(config['memory']) / 1024, 3):g} GiB",
        "data disk": disk.pop("size").replace("G", " GiB"),
        "bridge": ".".join(card.pop(name) for name in ("bridge", "tag") if name in card),
        "gateway": ip_config.pop("gw"),
        "DNS servers": config.get("DNS servers", "").replace(" ", ","),
    }
    config |= {"scsi20": str(disk), "net1": str(card), "ipconfig0": str(ip_config)}
    tags = {("tags", tag) for tag in config.pop("tags").split(";")}
    return {(subject, text) for subject, text in config.items() if text} | tags


def list_changes(homelab: Homelab, settings: dict[str, str]) -> list[dict[str, str]]:
    return json.loads(homelab("plan", "--json", **settings).out)["nodes"][0]["changes"]


def test_run_changes_exactly_the_vm_settings_that_the_plan_lists(lab: Lab, homelab: Homelab):
    generator = random.Random(SEED)
    in_env, in_proxmox = list_choices(lab)
    settings = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0", "CLOUD_IP_CONFIG_1": in_env["CLOUD_IP_CONFIG_1"][0]}
    succeeds(homelab, **settings)
    vmid, _ = vm_on(lab, "pve1")
    seen = set()

    for _ in range(ROUNDS):
        change(lab, vmid, **{key: generator.choice(in_proxmox[key]) for key in generator.sample(sorted(in_proxmox), 2)})
        power_off(lab, "pve1")
        lab.shell("pve1", f"qm start {vmid}")
        lab.wait_until(lambda: all_ready(lab))
        before = read_values(lab)
        boot = lab.shell(VM, f"cat {BOOT_ID}")
        succeeds(homelab, "--yes", **settings)
        assert read_values(lab) == before
        settings |= {key: generator.choice(in_env[key]) for key in generator.sample(sorted(in_env), 7)}

        planned = list_changes(homelab, settings)
        run = homelab.at_terminal("y\n", **settings)

        after = read_values(lab)
        assert run.exit_code == 0, run.text
        assert after - before == {(one["subject"], one["new"]) for one in planned if one["new"]}, settings
        assert before - after == {(one["subject"], one["old"]) for one in planned if one["old"]}, settings
        assert (lab.shell(VM, f"cat {BOOT_ID}") != boot) == any(one["impact"] == "vm_restart" for one in planned)
        assert list_changes(homelab, settings) == []
        assert all_ready(lab)
        seen |= {one["key"] for one in planned}

    assert seen == set(in_env), "choose a seed with which every key causes a change"
