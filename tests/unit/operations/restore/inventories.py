"""Builders for what a restore finds. By default, the only server is lost, and its VM is in the backup."""

from homelab.k3s_manager.backup.manifest import Backup, Manifest, SavedNode, SavedVm
from homelab.k3s_manager.backup.node_files import NodeFiles
from homelab.model import Verdict
from homelab.model.settings import Secret
from homelab.operations.restore.inventory import RestoreInventory, RestoreTarget, cluster_from_backup
from unit.builders import UUID, node_facts, vm
from unit.k3s_manager.backup.fake_nodes import CLUSTER, RELEASE, TOKEN

FIRST = "k3s-vm-pve1"
ADDRESS = "192.0.2.99"


def member(number=1, values=None, **changes):
    """Build the backup's record of a server in a VM."""
    saved = SavedVm(number, f"pve{number}", 107, vm(values, node=f"pve{number}").config.values)
    return SavedNode(f"k3s-vm-pve{number}", True, (ADDRESS,), UUID, saved)._replace(**changes)


def backup(*members, **changes):
    members = members or (member(),)
    manifest = Manifest(0, members[0].name, RELEASE, "3.5.21", CLUSTER.ca_hashes, CLUSTER.uid, members, ())
    return Backup(manifest._replace(**changes), Secret(TOKEN), (NodeFiles(members[0].name, Secret(""), ()),), {})


def inventory(*nodes, saved=None, hold=None, **changes):
    """Build the inventory for these NodeFacts. `hold` applies to the first."""
    saved = saved or backup()
    members = {one.name: one for one in saved.manifest.members}
    first, *others = (
        RestoreTarget(node, members.get(node.config.vm_name)) for node in nodes or [node_facts(Verdict.ABSENT)]
    )
    places = (first._replace(restore_state=hold), *others)
    return RestoreInventory(saved, None, places, cluster_from_backup(saved).servers, {}, {})._replace(**changes)
