"""A run with nothing to do spends most of its time on imports, so it must not load the code that makes changes."""

from importlib.util import find_spec

from support.scenarios.shell import Shell

ONLY_FOR_CHANGES = {
    "homelab.changes.vm_restart",
    "homelab.guest.files.k3s_files",
    "homelab.guest.files.scan_os_disk",
    "homelab.guest.setup",
    "homelab.image_manager.source",
    "homelab.k3s_manager.cluster.local_data",
    "homelab.k3s_manager.data_disk.migrate",
    "homelab.k3s_manager.membership.join",
    "homelab.k3s_manager.membership.leave",
    "homelab.k3s_manager.service.install",
    "homelab.k3s_manager.service.readiness",
    "homelab.k3s_manager.service.transaction",
    "homelab.operations.runner",
    "homelab.vm_manager.create",
    "homelab.vm_manager.power",
    "homelab.vm_manager.preflight.checklist",
    "homelab.vm_manager.rebuild.disk_swap",
    "homelab.vm_manager.virtual_ip.workflow",
    "paramiko",
    "requests",
}


def test_idle_run_does_not_load_the_code_that_makes_changes(lab, tmp_path):
    lab.reset("healthy")
    shell = Shell(lab, tmp_path)
    python, *words = shell.main
    shell(*shell.main)  # the first run logs in to learn about the cluster

    run = shell(python, "-X", "importtime", *words)

    loaded = {line.rpartition("|")[2].strip() for line in run.err.splitlines()}
    assert run.exit_code == 0, run.out
    assert "homelab.vm_manager.manager" in loaded
    assert loaded & ONLY_FOR_CHANGES == set()
    assert [name for name in ONLY_FOR_CHANGES if not find_spec(name)] == [], "these modules have moved"
