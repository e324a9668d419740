"""VM_OPTIONS at a creation, a restart and a rebuild, and a VM's hardware after a restore."""

import json
import re
import shlex

import pytest

from support.recipe import recipe
from support.scenarios.interruptions import killed
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.one_agent import VMID, reset_to_one_agent
from support.scenarios.saved_home import SavedHome
from support.scenarios.world import NAME, ONLY_PVE3, ready_members, system_disk, vm_on, work_on

pytestmark = with_sparse_polling

GPU = "--machine q35 --hostpci0 mapping=gpu,pcie=1"
HARDWARE = f"{GPU} --usb0 host=1a6e:089a --scsi1 vmdata:3 --scsi0 ssd=on --net0 queues=2 --balloon 0 --tags K3s"


def add_mapping(lab, node):
    lab.shell(node, f"pvesh create /cluster/mapping/pci --id gpu --map node={node},path=0000:01:00.0")


def config_of(lab, node="pve3"):
    return vm_on(lab, node)[1]["config"]


def settings_of(lab):
    return {name: value for name, value in config_of(lab).items() if not re.match("description|tags|unused", name)}


@pytest.fixture
def run_with(homelab):
    return lambda options, *args, **env: homelab(*args, VM_OPTIONS_3=options, **ONLY_PVE3, **env)


@pytest.fixture
def agent(lab, run_with):
    """One running VM that homelab has seen without options, on a host with a GPU."""
    reset_to_one_agent(lab)
    add_mapping(lab, "pve3")
    assert run_with("").exit_code == 0


def assert_has_hardware(lab, run_with):
    config = config_of(lab)
    assert (config["machine"], config["hostpci0"], config["usb0"]) == ("q35", "mapping=gpu,pcie=1", "host=1a6e:089a")
    assert "ssd=1" in config["scsi0"] and "size=3G" in config["scsi1"] and "queues=2" in config["net0"]
    assert "cloudinit" in config["scsi30"] and "ide2" not in config
    assert {"homelab", "k3s"} <= set(config["tags"].split(";"))
    assert NAME in ready_members(lab)
    assert not any(vm["changes"] for vm in json.loads(run_with(HARDWARE, "plan", "--json").out)["nodes"])


def test_killed_creation_ends_with_the_hardware_and_renew_keeps_it(lab, run_with):
    add_mapping(lab, "pve3")
    with killed("POST", f"/nodes/pve3/qemu/{VMID}/status/start"):
        run_with(HARDWARE)

    run = run_with(HARDWARE)

    assert run.exit_code == 0, run.text
    assert_has_hardware(lab, run_with)
    before = vm_on(lab, "pve3")[1]
    lab.fault("image-renewed", days=30)

    run = run_with(HARDWARE, "renew", "--yes")

    assert run.exit_code == 0, run.text
    assert system_disk(vm_on(lab, "pve3")[1]) != system_disk(before)
    assert config_of(lab)["scsi1"] == before["config"]["scsi1"]
    assert_has_hardware(lab, run_with)


@pytest.mark.usefixtures("agent")
@pytest.mark.parametrize("args", [["--yes"], ["--replace", NAME]], ids=["restart", "rebuild"])
def test_failed_change_is_rolled_back_and_its_retry_reuses_the_disk(lab, run_with, args):
    before = settings_of(lab)
    lab.fault("bad-config", option="usb1")

    failed = run_with(f"{HARDWARE} --usb1 1-2", *args)

    assert failed.exit_code == 3, failed.text
    assert settings_of(lab) == before
    (spare,) = (value for name, value in config_of(lab).items() if name.startswith("unused"))
    lab.wait_until(lambda: NAME in ready_members(lab))

    run = run_with(HARDWARE, *args)

    assert run.exit_code == 0, run.text
    assert config_of(lab)["scsi1"].startswith(spare)
    assert config_of(lab)["net0"].startswith(before["net0"])
    assert_has_hardware(lab, run_with)


@pytest.mark.usefixtures("agent")
def test_interrupted_restart_ignores_root_only_options_in_the_notes(lab, run_with):
    before = settings_of(lab)
    with killed("POST", f"/nodes/pve3/qemu/{VMID}/status/start"):
        run_with(HARDWARE, "--yes")
    notes = config_of(lab)["description"].replace('"previous": {', '"previous": {"args": "-no-hpet", ')
    lab.shell("pve3", f"qm stop {VMID}; qm set {VMID} --description {shlex.quote(notes)}")

    run = run_with(HARDWARE, "start", NAME)

    assert run.exit_code == 0 and "keeps its new args" in run.text, run.text
    assert settings_of(lab) == before


@pytest.mark.usefixtures("agent")
def test_restart_rolls_back_a_pending_device_that_only_root_may_remove(lab, run_with):
    lab.shell("pve3", f"qm set {VMID} --hostpci0 01:00")
    lab.fault("bad-config", option="hostpci0")

    run = run_with("", "restart", NAME)

    assert "was rolled back" in run.text and "CLI fallback" not in run.text, run.text
    assert NAME in ready_members(lab)


@pytest.mark.usefixtures("agent")
def test_agent_gets_a_fixed_mac_address_by_a_restart(lab, run_with):
    run = run_with("--net0 macaddr=BC:24:11:00:00:77", "--yes")

    assert run.exit_code == 0, run.text
    assert config_of(lab)["net0"].startswith("virtio=BC:24:11:00:00:77,bridge=")
    assert NAME in ready_members(lab)


@pytest.mark.usefixtures("agent")
def test_tags_need_no_restart_and_stay_when_the_option_is_removed(lab, run_with):
    lab.fault("bad-config", option="name")
    assert run_with("--tags gpu", "--cron").exit_code == 0
    assert "gpu" not in config_of(lab)["tags"]

    assert run_with("--tags gpu", "--yes").exit_code == 0
    assert run_with("", "--yes").exit_code == 0

    assert {"gpu", "homelab"} <= set(config_of(lab)["tags"].split(";"))


@pytest.mark.usefixtures("agent")
def test_what_the_host_cannot_provide_is_refused_before_any_write(lab, run_with):
    before = len(work_on(lab))
    for options, args, words in (
        ("--hostpci0 mapping=gup", [], "Or use one that pve3 has: gpu"),
        ("--hostpci0 mapping=gpu,pcie=1", ["--replace", NAME], "Use --machine q35"),
        ("--hostpci0 42:00", [], "no PCI device 42:00"),
        ("--scsi1 tank:300", [], "no active storage tank"),
        ("--scsi1 /dev/sdz", [], "/dev/sdz was not found"),
        ("--hookscript local:snippets/a.sh", [], "was not found"),
    ):
        run = run_with(options, "--yes", *args)

        assert run.exit_code != 0 and words in run.text, run.text
    lab.fault("no-login", node="pve3")
    assert "only root" in run_with("--usb0 1-2", "--yes").text
    assert work_on(lab)[before:] == []


@pytest.mark.usefixtures("agent")
def test_printed_commands_grant_the_missing_privileges(lab, run_with):
    *lines, last = recipe(lab.spec.pve_version)
    for line in lines:
        lab.shell("pve1", line)
    token = "{full-tokenid}={value}".format_map(json.loads(lab.shell("pve1", f"{last} --output-format json")))
    refused = run_with(GPU, "--yes", API_TOKEN=token)
    assert refused.exit_code != 0 and "Mapping.Use on /mapping/pci/gpu" in refused.text, refused.text
    for line in dict.fromkeys(re.findall(r"pveum .*", refused.text)):
        lab.shell("pve1", line)

    run = run_with(GPU, "--yes", "--via", "api", API_TOKEN=token)

    assert run.exit_code == 0, run.text
    assert config_of(lab)["machine"] == "q35"


@pytest.mark.parametrize("does_gpu_work", [True, False])
def test_restore_brings_hardware_back_or_lists_it(one_node, homelab, does_gpu_work):
    lab = one_node
    lab.reset("self-founded")
    add_mapping(lab, "pve1")
    storage = config_of(lab, "pve1")["scsi0"].partition(":")[0]
    added = f"{GPU} --hostpci1 02:00 --usb0 host=1-2 --balloon 0 --scsi1 {storage}:3 --net2 virtio,bridge=vmbr0,tag=7"
    lab.shell("pve1", f"qm set {VMID} {added} --bios ovmf --efidisk0 {storage}:1 --protection 1")
    before = dict(line.split(": ", 1) for line in lab.shell("pve1", f"qm config {VMID}").splitlines())
    home = SavedHome(lab, homelab)
    home.save()
    lab.shell("pve1", f"qm set {VMID} --protection 0")
    lab.fault("burnt-down")
    if not does_gpu_work:
        lab.fault("bad-config", option="hostpci0")

    run = home.restore()

    assert run.exit_code == 0, run.text
    config = config_of(lab, "pve1")
    for name in ("machine", "bios", "balloon", "net2", "protection", *(("hostpci0", "usb0") if does_gpu_work else ())):
        assert config[name] == before[name]
    assert "efidisk0" in config and "hostpci1" not in config
    assert "--hostpci1 02:00" in run.text and "the disk scsi1" in run.text
    assert ("--hostpci0" in run.text) is not does_gpu_work
