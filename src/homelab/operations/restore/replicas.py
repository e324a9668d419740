"""Keeps an older database from emptying Longhorn's volumes, and warns where that cannot be ruled out.

The database may list a replica whose directory has been deleted since. Longhorn would create it empty, and prefer it
as the one that was written last. With a file in its place, that replica fails instead, and Longhorn later deletes
both. Source: longhorn-engine, pkg/replica/server.go and salvageRevisionCounterDisabledReplicas.
"""

from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence

from homelab.clients.ssh import checked
from homelab.clients.ssh.files import SudoRunner
from homelab.clients.ssh.shell import Shell
from homelab.errors import Problem, join_hints, run_hint
from homelab.guest.storage.fstab import LONGHORN_DIR
from homelab.k3s_manager.backup.manifest import VolumeRecord
from homelab.k3s_manager.backup.restore import block_missing_paths, find_missing_paths
from homelab.k3s_manager.workloads.longhorn_replicas import DRIVER, Replica
from homelab.k3s_manager.workloads.longhorn_volumes import summarize_volumes
from homelab.operations.restore.blocked_paths import may_be_blocked
from homelab.operations.restore.inventory import RestoreInventory
from homelab.report import Report

BACK_UP_FIRST = "First back up the VMs in Proxmox, or the volumes in Longhorn."
UNRECORDED = Problem(
    "restoring this backup can empty Longhorn volumes",
    "it does not list their replicas, so one that was deleted since can come back empty before homelab has blocked it",
    join_hints(BACK_UP_FIRST, "If you have a newer backup, use that."),
)
OLDER_DATABASE = Problem(
    "Longhorn volumes can lose data if the database and the VMs' disks are from different times",
    "homelab blocks the replicas that no longer exist, but cannot tell which of the others are out of date",
    BACK_UP_FIRST,
)

Shells = Mapping[str, Shell]
"""The login to each node that is restored, by its name."""


def block_missing(report: Report, replicas: Sequence[Replica], shells: Shells) -> None:
    """Put an empty file in place of each replica that no longer exists, and say so. Idempotent. Raises Failed."""
    for problem in _describe_missing(replicas, _select(block_missing_paths, replicas, shells)):
        report.warn(problem)


def predict_missing(replicas: Sequence[Replica], shells: Shells) -> Iterator[Problem]:
    """Yield the warnings of `block_missing`. Read-only. Raises Failed."""
    return _describe_missing(replicas, _select(find_missing_paths, replicas, shells))


def list_restore_warnings(inventory: RestoreInventory) -> Iterator[Problem]:
    """Yield the risks of restoring a lost cluster. There are none if no disk with a replica is left."""
    manifest = inventory.backup.manifest
    targets = {target.name for target in inventory.targets}
    lost = {target.name for target in inventory.targets if target.needs_creation}
    kept = {member.name for member in manifest.members} - lost
    if manifest.replicas is None:
        if kept and may_use_longhorn(manifest.volumes):
            yield UNRECORDED
    elif any(replica.node in kept for replica in manifest.replicas):
        yield OLDER_DATABASE
        yield from describe_unreached(manifest.replicas, targets)


def describe_unreached(replicas: Sequence[Replica], reached: Collection[str]) -> Iterator[Problem]:
    """Yield a warning if replicas are on nodes that the restore does not log in to."""
    if unreached := [replica for replica in replicas if replica.node not in reached]:
        yield Problem(
            f"cannot check the Longhorn replicas of {_name_volumes(unreached)} on {_name_nodes(unreached)}",
            "a replica that was deleted there since the backup would come back empty, and could replace the data",
            "Keep such a node off until the volumes are attached again.",
        )


def describe_outdated(saved: Sequence[Replica], current: Sequence[Replica]) -> Iterator[Problem]:
    """Yield a warning if replicas have failed since the backup, which would make them count as healthy again."""
    failed = {replica.path for replica in current if replica.has_failed}
    if outdated := [replica for replica in saved if replica.path in failed and not replica.has_failed]:
        yield Problem(
            f"Longhorn may return to outdated data of {_name_volumes(outdated)}",
            f"replicas on {_name_nodes(outdated)} have failed since the backup, which lists them as healthy",
            "First let Longhorn rebuild those replicas, or delete them in its UI.",
        )


def may_use_longhorn(volumes: Iterable[VolumeRecord]) -> bool:
    """Check a backup's volumes for Longhorn's. The earliest backups do not name the driver."""
    return any(volume.kind == "csi" and volume.driver in (DRIVER, "") for volume in volumes)


def has_longhorn_files(shells: Iterable[Shell]) -> bool:
    """Check whether Longhorn has run on any of these machines, without asking k3s. Raises Failed."""
    paths = [f"{LONGHORN_DIR}/engine-binaries", f"{LONGHORN_DIR}/replicas"]
    return any(checked.exists(SudoRunner(shell), path) for shell in shells for path in paths)


def _select(
    find: Callable[[Shell, str, Collection[str]], Sequence[str]], replicas: Sequence[Replica], shells: Shells
) -> list[Replica]:
    """Return the replicas whose paths `find` returns on their nodes."""
    selected = []
    for name, shell in shells.items():
        by_path = {
            replica.path: replica for replica in replicas if replica.node == name and may_be_blocked(replica.path)
        }
        selected += [by_path[path] for path in find(shell, name, by_path)]
    return selected


def _describe_missing(replicas: Sequence[Replica], missing: Sequence[Replica]) -> Iterator[Problem]:
    """Yield one warning for the volumes that still have a healthy replica, and one for those that have none."""
    intact = {replica.volume for replica in replicas if replica not in missing and not replica.has_failed}
    if replaceable := [replica for replica in missing if replica.volume in intact]:
        yield Problem(
            f"Longhorn has to rebuild replicas of {_name_volumes(replaceable)}",
            f"the database lists replicas that no longer exist on {_name_nodes(replaceable)}",
            "homelab puts a file in their place, so that they cannot come back empty. Leave those files to Longhorn.",
        )
    if lost := [replica for replica in missing if replica.volume not in intact]:
        yield Problem(
            f"Longhorn will find no current data for {_name_volumes(lost)}",
            "none of the healthy replicas that the database lists still exists",
            join_hints(
                "Restore the data from a backup in Longhorn or Proxmox.",
                run_hint(
                    "Newer replicas may still have it, so do not delete Longhorn's orphaned data. To list that, run:",
                    "kubectl get orphans.longhorn.io -A",
                ),
            ),
        )


def _name_volumes(replicas: Iterable[Replica]) -> str:
    return summarize_volumes(sorted({replica.volume for replica in replicas}))


def _name_nodes(replicas: Iterable[Replica]) -> str:
    return ", ".join(sorted({replica.node for replica in replicas}))
