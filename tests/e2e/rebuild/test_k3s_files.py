"""A rebuild preserves the files that k3s references, and is rolled back if k3s cannot start on the new OS."""

from __future__ import annotations

import json
import re
import shlex

import pytest

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.world import ALL_MEMBERS, ready_members, system_disk, vm_on

NAME = "k3s-vm-pve1"
CA = "/usr/local/share/ca-certificates/home ca.crt"
CREDENTIALS = "/root/.smbcredentials"
HOOK = "/etc/systemd/system/k3s.service.d/hook.conf"


def write(lab: Lab, path: str, text: str, machine: str = NAME) -> None:
    directory = path.rpartition("/")[0]
    lab.shell(machine, f"mkdir -p {shlex.quote(directory)}; echo {shlex.quote(text)} > {shlex.quote(path)}")


def add_registry(lab: Lab, machine: str) -> None:
    write(lab, CA, "a certificate", machine)
    write(lab, "/etc/rancher/k3s/registries.yaml", f"configs: {{nas: {{tls: {{ca_file: {CA}}}}}}}", machine)


def make_k3s_depend_on_this_os(lab: Lab) -> None:
    """Have k3s need a file that nothing references directly, so that a new OS lacks it."""
    write(lab, "/opt/licence", "valid")
    write(lab, "/opt/check.sh", "cat /opt/licence")
    write(lab, HOOK, "[Service]\nExecStartPre=/bin/sh /opt/check.sh")
    lab.shell(NAME, "systemctl daemon-reload; sh /var/lib/homelab/save-system-files.sh")


def test_join_copies_a_registry_ca_but_no_files_of_the_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    os_files = ("/etc/ssl/certs/ca-certificates.crt", "/etc/cron.d/e2scrub_all")
    for path in (CA, *os_files):
        write(lab, path, "a certificate", "k3s-server")
    configs = {f"nas{number}": {"tls": {"ca_file": path}} for number, path in enumerate((CA, *os_files))}
    write(lab, "/etc/rancher/k3s/registries.yaml", json.dumps({"configs": configs}), "k3s-server")

    run = homelab("--node", "pve3")

    assert lab.shell("k3s-vm-pve3", f"cat '{CA}'") == "a certificate\n", run.text
    assert "a certificate" not in lab.shell("k3s-vm-pve3", f"cat {' '.join(os_files)} || true")


@pytest.mark.parametrize("origin", ["current", "earlier-with-one-disk", "earlier-with-two-disks"])
def test_stopped_vm_keeps_referenced_files_and_fstab_credentials(lab: Lab, homelab: Homelab, origin: str) -> None:
    lab.reset("healthy", disks=1 if origin == "earlier-with-one-disk" else 2)
    add_registry(lab, NAME)
    write(lab, "/opt/runsc", "a runtime")
    write(lab, "/var/lib/rancher/k3s/agent/etc/containerd/config-v3.toml.tmpl", 'BinaryName = "/opt/runsc"')
    write(lab, CREDENTIALS, "password=canary")
    share = f"//nas/media /mnt/media cifs credentials={CREDENTIALS},noauto 0 0"
    lab.shell(NAME, f"chmod 600 {CREDENTIALS}; echo '{share}' >> /etc/fstab")
    vmid, vm = vm_on(lab, "pve1")
    if origin == "earlier-with-two-disks":
        lab.shell(NAME, "rm /var/lib/homelab/k3s_files.py /var/lib/homelab/save-system-files.sh")
        notes = re.sub(r"\n*homelab: hourly job .*", "", vm["config"]["description"])
        lab.shell("pve1", f"qm set {vmid} --description {shlex.quote(notes)}")
    lab.shell("pve1", f"qm shutdown {vmid}")

    run = homelab("--node", "pve1")

    assert system_disk(vm_on(lab, "pve1")[1]) != system_disk(vm), run.text
    assert lab.shell(NAME, f"cat '{CA}'; stat -c %a {CREDENTIALS}") == "a certificate\n600\n"
    assert lab.shell(NAME, "cat /opt/runsc") == "a runtime\n"
    assert f"{CREDENTIALS} is missing" not in lab.shell(NAME, "cat /etc/fstab")
    assert ready_members(lab) == ALL_MEMBERS


def test_new_os_that_cannot_run_k3s_is_rolled_back_even_by_the_next_run(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    make_k3s_depend_on_this_os(lab)
    old = system_disk(vm_on(lab, "pve1")[1])
    with killed_at_command("NRestarts"):
        homelab("--replace", "pve1")

    run = homelab()

    assert run.exit_code == 3, run.text
    assert "on its new OS, k3s exited with" in run.text
    assert "/opt/licence: No such file" in run.text
    assert system_disk(vm_on(lab, "pve1")[1]) == old
    assert ready_members(lab) == ALL_MEMBERS, run.text


@with_sparse_polling
def test_new_os_that_cannot_run_k3s_is_kept_on_request(lab: Lab, homelab: Homelab) -> None:
    lab.reset("healthy")
    make_k3s_depend_on_this_os(lab)
    old = system_disk(vm_on(lab, "pve1")[1])

    run = homelab("--replace", NAME, "--allow-data-loss", NAME)

    assert run.exit_code == 3, run.text
    assert system_disk(vm_on(lab, "pve1")[1]) != old


@with_sparse_polling
def test_server_that_waits_for_quorum_keeps_its_new_os(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    old = system_disk(vm_on(lab, "pve1")[1])
    for node in ("pve1", "pve2", "pve3"):
        lab.shell(node, f"qm shutdown {vm_on(lab, node)[0]}")

    run = homelab("--node", "pve1", "--replace", "pve1")

    assert "checking that k3s starts" in run.steps
    assert system_disk(vm_on(lab, "pve1")[1]) != old, run.text
