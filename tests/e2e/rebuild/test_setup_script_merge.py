"""A setup script runs on a blank OS, and what it writes is merged with the user's data.

The first scenario also runs on real Linux: scripts/real-guests stories THIS_FILE -n0 -k survive
"""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.on_real_linux import BOOT_ID, succeeds
from support.scenarios.one_agent import reset_to_one_agent
from support.scenarios.user_data import APP, HOME, LONGHORN, add_pod, hourly_job, read, switch_off
from support.scenarios.world import NAME, ONLY_PVE3, ready_members, system_disk, vm_on

DISK = "/dev/disk/by-id/scsi-0QEMU_QEMU_HARDDISK_drive-scsi1"
K3S = "/etc/rancher/k3s"
REGISTRIES = f"{K3S}/registries.yaml"
DROP_IN = "/etc/systemd/system/k3s-agent.service.d/own.conf"
KEY = f"{HOME}/app/key"
EDITED = (f"{HOME}/app/edited.conf", REGISTRIES)
UNEDITED = (f"{HOME}/app/default.conf", f"{K3S}/notes.txt", DROP_IN)
MAKE_DIRECTORIES = f"mkdir -p {HOME}/app {K3S} {DROP_IN.removesuffix('/own.conf')}"


def with_script(directory: Path, *lines: str) -> dict[str, str]:
    """Write the script, and return the settings that use it."""
    (directory / "setup.sh").write_text("\n".join((*lines, "")))
    return {"VM_SETUP_SCRIPT": str(directory / "setup.sh"), **ONLY_PVE3}


def add_disk(lab: Lab) -> None:
    vmid, vm = vm_on(lab, "pve3")
    lab.shell("pve3", f"qm set {vmid} --scsi1 {system_disk(vm).partition(':')[0]}:1")
    lab.wait_until(lambda: lab.shell(NAME, f"ls {DISK} || true") != "")


def add_entry(entry: str) -> str:
    return f"grep -q ' {entry.split()[1]} ' /etc/fstab || echo '{entry}' >> /etc/fstab"


def sources_at(lab: Lab, place: str) -> list[str]:
    rows = map(str.split, read(lab, "/etc/fstab").splitlines())
    return [row[0] for row in rows if row[1:2] == [place]]


def test_edits_a_key_and_a_disk_survive_a_rebuild_a_changed_script_and_an_undo(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    def script(version: str) -> dict[str, str]:
        return with_script(
            tmp_path,
            f"grep -q /mnt/data /etc/fstab || mkfs.ext4 -q {DISK} || exit 1",
            add_entry(f"{DISK} /mnt/data ext4 defaults 0 2"),
            add_entry(f"{version}:/edited /mnt/edited nfs noauto 0 0"),
            add_entry(f"{version}:/default /mnt/default nfs noauto 0 0"),
            MAKE_DIRECTORIES,
            f"ls {KEY} || cat {BOOT_ID} > {KEY}; chmod 600 {KEY}",
            *(f"echo '# {version}' > {path}" for path in (*EDITED, *UNEDITED)),
            f"cat {BOOT_ID} > /root/boot-of-script; touch /run/reboot-required",
        )

    def check(version: str) -> None:
        assert {read(lab, path) for path in EDITED} == {"# mine"}
        assert {read(lab, path) for path in UNEDITED} == {f"# {version}"}
        assert sources_at(lab, "/mnt/edited") == ["mine:/edited"]
        assert sources_at(lab, "/mnt/default") == [f"{version}:/default"]
        assert (read(lab, KEY), read(lab, "/mnt/data/photo")) == (key, "precious")
        assert lab.shell(NAME, f"ls {HOME}/app").split() == ["default.conf", "edited.conf", "key"]
        assert lab.shell(NAME, f"stat -c %U {HOME}/app") == "ubuntu\n"
        assert read(lab, "/root/boot-of-script") not in ("", read(lab, BOOT_ID))
        assert NAME in ready_members(lab)

    assert "the setup script" in homelab(**script("v1")).out  # it fails until the VM has its extra disk
    add_disk(lab)
    succeeds(homelab, **script("v1"))
    key = lab.shell(NAME, f"cat {KEY}").strip()
    assert read(lab, REGISTRIES) == "# v1"
    lab.shell(NAME, "; ".join(f"echo '# mine' > {path}" for path in EDITED))
    lab.shell(NAME, "sed -i '/edited/d' /etc/fstab; " + add_entry("mine:/edited /mnt/edited nfs noauto 0 0"))
    lab.shell(NAME, f"""echo precious > /mnt/data/photo; python3 -c 'import os; os.chown("{HOME}/app", 1000, 1000)'""")
    check("v1")

    lab.shell(NAME, "systemctl stop homelab-belongings")  # `qm shutdown` only cuts the power of a real guest
    switch_off(lab, "shutdown")
    rebuilt = succeeds(homelab, "--replace", NAME, **script("v1"))
    check("v1")
    assert f"uses the saved version of {REGISTRIES}, {HOME}/app/edited.conf, {KEY}" in rebuilt
    assert "not kept" not in rebuilt
    assert read(lab, f"/var/lib/homelab/setup/files{REGISTRIES}") == "# v1"

    renewed = succeeds(homelab, "renew", NAME, **script("v2"))
    check("v2")
    assert f"uses the setup script's version of {K3S}/notes.txt, {DROP_IN}, {HOME}/app/default.conf" in renewed

    succeeds(homelab, "undo", NAME, "--yes", **script("v2"))
    check("v1")


def test_rollback_puts_back_what_the_merge_replaced_in_a_vm_without_a_record(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    reset_to_one_agent(lab)
    lab.shell(NAME, f"mkdir {APP}; echo mine > {APP}/settings; echo '# mine' > {REGISTRIES}")
    add_pod(lab, APP)
    config = read(lab, f"{K3S}/config.yaml")
    files = (REGISTRIES, f"{K3S}/config.yaml", f"{APP}/settings", f"{APP}/new")
    lines = [f"{MAKE_DIRECTORIES} {APP}", *(f"echo '# script' > {path}" for path in files)]
    break_k3s = f"printf '[Service]\\nExecStartPre=/bin/sh /missing\\n' > {DROP_IN}"

    failed = homelab("--replace", NAME, **with_script(tmp_path, *lines, break_k3s))

    assert (failed.exit_code, "was rolled back" in failed.text) == (3, True), failed.text
    assert [read(lab, path) for path in (*files, DROP_IN)] == ["# mine", config, "mine", "", ""]
    assert NAME in ready_members(lab)

    rebuilt = succeeds(homelab, "--replace", NAME, **with_script(tmp_path, *lines))

    assert [read(lab, path) for path in files] == ["# script", config, "mine", "# script"]
    assert "config.yaml, which is not used" in rebuilt
    assert "K3S_SERVER_ARGS" in rebuilt


def test_longhorn_keeps_the_disk_with_its_replicas_until_they_are_moved(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    reset_to_one_agent(lab)
    add_disk(lab)
    lab.shell(NAME, f"mkfs.ext4 -q {DISK}; echo first > {LONGHORN}/replica")
    entry = f"{DISK} {LONGHORN} ext4 defaults,nofail 0 2"
    settings = with_script(tmp_path, f"mkdir -p {LONGHORN}", add_entry(entry), f"mount {LONGHORN} || true")

    refused = succeeds(homelab, "--replace", NAME, **settings)

    assert f"does not use your fstab entry for {LONGHORN}" in refused
    assert (read(lab, f"{LONGHORN}/replica"), DISK in sources_at(lab, LONGHORN)) == ("first", False)

    # The runbook's procedure
    lab.shell(NAME, f"k3s-killall.sh; umount {LONGHORN}; sed -i '/longhorn/d' /etc/fstab; {add_entry(entry)}")
    lab.shell(NAME, f"systemctl daemon-reload; mount {LONGHORN}")
    lab.shell(NAME, f"rsync -aHAXSx /var/lib/homelab/data{LONGHORN}/ {LONGHORN}/")
    hourly_job(lab)
    lab.shell(NAME, f"systemctl start k3s-agent; echo second >> {LONGHORN}/replica")

    moved = succeeds(homelab, "--replace", NAME, **settings)

    assert (read(lab, f"{LONGHORN}/replica"), sources_at(lab, LONGHORN)) == ("first\nsecond", [DISK])
    assert "does not use" not in moved


def test_disk_below_a_directory_of_k3s_is_mounted_for_the_script_and_for_pods(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    reset_to_one_agent(lab)
    add_disk(lab)
    storage = "/var/lib/rancher/k3s/storage"
    lab.shell(NAME, f"mkfs.ext4 -q {DISK}; mkdir -p {storage}; " + add_entry(f"{DISK} {storage} ext4 defaults 0 2"))
    lab.shell(NAME, f"mount {storage}; echo precious > {storage}/volume")

    succeeds(homelab, "--replace", NAME, **with_script(tmp_path, f"cat {storage}/volume"))

    assert read(lab, f"{storage}/volume") == "precious"


def test_script_that_reboots_the_vm_itself_is_named_as_the_cause(lab: Lab, homelab: Homelab, tmp_path: Path) -> None:
    reset_to_one_agent(lab)
    old = system_disk(vm_on(lab, "pve3")[1])

    run = homelab("--replace", NAME, **with_script(tmp_path, "reboot"))

    assert "rebooted unexpectedly: the setup script is the likely cause" in run.text
    assert "touch /run/reboot-required" in run.text
    assert (run.exit_code, system_disk(vm_on(lab, "pve3")[1]), NAME in ready_members(lab)) == (3, old, True)


def test_reboot_during_the_health_gate_stops_the_renewal(lab: Lab, homelab: Homelab, tmp_path: Path) -> None:
    lab.reset("healthy")
    before = {system_disk(vm_on(lab, node)[1]) for node in ("pve2", "pve3")}
    settings = with_script(tmp_path, "systemd-run --unit=later --collect sh -c 'sleep 60; reboot'")

    run = homelab("renew", "pve2", "pve3", VM_SETUP_SCRIPT=settings["VM_SETUP_SCRIPT"])

    assert (run.exit_code, "the setup script is the likely cause" in run.text) == (3, True), run.text
    assert len(before & {system_disk(vm_on(lab, node)[1]) for node in ("pve2", "pve3")}) == 1


def test_tailscale_is_checked_after_the_script(lab: Lab, homelab: Homelab, tmp_path: Path) -> None:
    reset_to_one_agent(lab)
    install = "touch /usr/bin/tailscale; chmod 755 /usr/bin/tailscale"
    lab.shell(NAME, f"{install}; echo 'vpn-auth: name=tailscale,joinKey=invented' >> {K3S}/config.yaml")
    lab.shell(NAME, "systemctl restart k3s-agent")
    old = system_disk(vm_on(lab, "pve3")[1])

    failed = homelab("--replace", NAME, **with_script(tmp_path, "true"))

    assert "Tailscale is not installed" in failed.text
    assert (failed.exit_code, system_disk(vm_on(lab, "pve3")[1])) == (3, old)

    succeeds(homelab, "--replace", NAME, **with_script(tmp_path, install))

    assert system_disk(vm_on(lab, "pve3")[1]) != old


def test_password_that_the_script_has_generated_is_named_and_outlasts_a_prune(
    lab: Lab, homelab: Homelab, tmp_path: Path
) -> None:
    lab.reset("fresh", datastore="sqlite")
    settings = with_script(tmp_path, f"cat {BOOT_ID} > /etc/app.password", "echo same > /etc/app.conf")
    succeeds(homelab, **settings)
    password = read(lab, "/etc/app.password")

    text = succeeds(homelab, "rebuild", NAME, "--yes", **settings)
    succeeds(homelab, "prune", "--yes", **settings)

    config = vm_on(lab, "pve3")[1]["config"]
    assert ("not produced the same /etc/app.password:" in text, "unused0" in config) == (True, False), text
    name = lab.shell(NAME, "ls /var/lib/homelab/data/os-changes").strip()
    packed = lab.read_volume(config["scsi20"].partition(",")[0], f"/os-changes/{name}")
    with tarfile.open(fileobj=io.BytesIO(packed)) as archive:
        assert archive.extractfile("etc/app.password").read().decode().strip() == password
