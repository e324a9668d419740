"""The steps of the test. Each raises Failed if it fails."""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from acceptance_run import proxmox
from acceptance_run.driver import Driver
from acceptance_run.plan import Plan
from acceptance_run.result import Skipped
from acceptance_run.vm_backup import VmBackup
from acceptance_run.workload import Workload
from homelab.config.writer import set_key
from homelab.context import Context
from homelab.errors import Failed, HomelabError


class Story:
    """One cluster, from its creation to its end."""

    def __init__(self, driver: Driver, plan: Plan) -> None:
        self._driver = driver
        self._plan = plan
        self._workload = Workload(driver, plan.server.name, plan.agent.name)
        self._vm_backup = VmBackup(driver)
        self.versions = {"Proxmox": plan.proxmox_version}
        """The versions that have been seen so far."""

    def list_steps(self) -> list[tuple[str, Callable[[], None]]]:
        """Return the steps in their order, each with its title."""
        return [
            ("Create a cluster", self._create),
            ("Write to a volume", self._workload.write),
            ("Back up its VM", partial(self._unless_declined, self._vm_backup.save)),
            ("Delete and restore its VM", self._vm_backup.restore),
            ("Repeat both with a store", partial(self._unless_declined, self._vm_backup.try_store)),
            ("Stop and rebuild its VM", self._rebuild),
            ("Upgrade k3s", self._upgrade),
            ("Back up the cluster", partial(self._driver.run, "backup")),
            ("Delete the server's VM", self._delete_server),
            ("Restore the backup", self._restore),
            ("Read the volume from another node", self._workload.read),
            ("Check the pods in kube-system", self._workload.check_system_pods),
            ("Destroy the cluster", self._destroy),
        ]

    def log_evidence(self) -> None:
        """Add what the VMs know about a failure to the log, as far as they answer."""
        with suppress(HomelabError):
            self._workload.kubectl("get", "nodes,pods,events", "-A", "-o", "wide", "--request-timeout=20s")
        for vm in (self._plan.server, self._plan.agent):
            with suppress(HomelabError):
                self._driver.ssh(vm.name, "journalctl", "-u", "k3s", "-u", "k3s-agent", "-n", "500", "--no-pager")

    def _create(self) -> None:
        releases = self._plan.releases
        self._driver.run("create-cluster")
        if not releases.is_first_stable:
            set_key(self._driver.workspace.env_file, "K3S_VERSION", "", "old")
        self.versions["OS"] = self._require_release(releases.first)
        self.versions["k3s"] = releases.first

    def _unless_declined(self, back_up: Callable[[], None]) -> None:
        if not self._plan.has_vm_backup:
            raise Skipped("--no-vm-backup was given")
        back_up()

    def _rebuild(self) -> None:
        def stop(context: Context) -> str:
            vm = proxmox.require_vm(context, "agent")
            context.pve.stop_vm(vm.node, vm.vmid)
            return _read_os_disk(context)

        old_disk = proxmox.change(self._driver, "stopping the agent's VM", stop)
        self._driver.run()
        with proxmox.connect(self._driver, "inspecting the agent's VM") as context:
            if _read_os_disk(context) == old_disk:
                raise Failed("the VM was not rebuilt", f"it still has the OS disk {old_disk}")

    def _upgrade(self) -> None:
        releases = self._plan.releases
        if releases.first == releases.last:
            raise Skipped(f"no patch release before {releases.last} is available")
        self._driver.run("upgrade", "--to", releases.last, "--yes")
        self._require_release(releases.last)
        self.versions["k3s"] = f"{releases.first}, upgraded to {releases.last}"

    def _delete_server(self) -> None:
        def delete(context: Context) -> None:
            proxmox.delete_vm(context, proxmox.require_vm(context, "server"))

        proxmox.change(self._driver, "deleting the server's VM", delete)

    def _restore(self) -> None:
        self._driver.run("restore", "latest", "--yes")
        self._require_release(self._plan.releases.last)

    def _destroy(self) -> None:
        with proxmox.connect(self._driver, "checking what destroy would delete") as context:
            is_unsafe = proxmox.would_destroy_more(context)
        if is_unsafe:
            raise Skipped("it would also remove an image or change a VM from before this test")
        self._driver.run("destroy", "--yes", self._plan.block.home)
        with proxmox.connect(self._driver, "looking for the VMs") as context:
            if left := proxmox.find_vms(context):
                raise Failed("the cluster was not destroyed", f"Proxmox still has the {' and the '.join(left)}")

    def _require_release(self, release: str) -> str:
        """Raise Failed unless both nodes run this k3s release. Return the name of their OS."""
        infos = self._workload.list_node_infos()
        running = [info["kubeletVersion"] for info in infos]
        if running != [release, release]:
            raise Failed(f"expected two nodes with k3s {release}", f"the nodes run {', '.join(running)}")
        return str(infos[0]["osImage"])


def _read_os_disk(context: Context) -> str:
    drive = proxmox.require_vm(context, "agent").config.system_drive
    return drive.volume if drive else ""
