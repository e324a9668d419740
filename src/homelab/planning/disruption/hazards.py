"""What each hazard means for each way of disrupting a VM. Pure. The checkpoint applies this table."""

from collections.abc import Mapping
from enum import Enum, auto
from typing import NamedTuple

from homelab.model import VmFacts
from homelab.model.proxmox import EMPTY_MAPPING


class Effect(Enum):
    """What a step does to a VM, whichever command it belongs to. The value is the verb for messages."""

    START = "start"
    """A VM that is off is started, perhaps with a new OS."""
    RESET = "reset"
    """A hung VM is forced off and started."""
    STOP_PODS = "stop k3s in"
    """k3s and its pods stop, and the VM keeps running."""
    REBOOT = "reboot"
    """The OS reboots inside the same QEMU process."""
    RESTART = "restart"
    SWAP_OS = "rebuild"
    STOP = "stop"
    DELETE = "delete"


class Hazard(Enum):
    """A condition under which a step does more harm than the user expects."""

    OWN_VM = auto()
    """homelab itself runs in the VM."""
    ETCD_QUORUM = auto()
    CANNOT_START = auto()
    UNPARSABLE_CONFIG = auto()
    """k3s works, but only until it reads its files again."""
    UNSUPPORTED_K3S = auto()
    """Another tool has installed k3s in such a way that homelab could not stop it, or keep it on a new OS."""
    SSH_BLOCKED = auto()
    """No VM answers over SSH, so a new OS would not either."""
    DEAD_NAME_SERVER = auto()
    """At its next start, the VM inherits DNS servers that answer only on its host."""
    SHARED_DISK = auto()
    SECOND_OS = auto()
    """An old OS disk is attached, and may boot instead of the VM's own."""
    POSSIBLE_SECOND_OS = auto()
    """An attached disk only has the name of an old OS disk, which Proxmox may have reused."""
    SECOND_DATA_DISK = auto()
    """A copy of the data disk is attached, and may be mounted instead of it."""
    LAST_REPLICA = auto()
    """The VM has the only replica of a Longhorn volume, or one of the last because lost ones are not replaced."""
    STRANDED_POD = auto()
    PENDING_CHANGES = auto()


class Response(Enum):
    """What happens to a step that meets a hazard."""

    REFUSE = auto()
    DEFER = auto()
    """A scheduled run skips the VM, and any other run warns."""
    WARN = auto()


class Exempt(NamedTuple):
    """A decision not to look for a hazard."""

    reason: str


class Evidence(NamedTuple):
    """Shows that a hazard is present. `why` is a clause in which "it" is the VM."""

    why: str
    cure: str = ""


class Disruption(NamedTuple):
    """One step on one VM."""

    effect: Effect
    vm: VmFacts
    values: Mapping[str, str] = EMPTY_MAPPING
    """The Proxmox values that the step writes. An empty one means that the VM loses what it has there."""
    accepted: frozenset[Hazard] = frozenset()
    """The hazards that only cause a warning, because the user has accepted them or they will have passed by then."""
    action: str = ""
    """What a refusal says that homelab cannot do. By default, that is the effect's verb and the VM's title."""
    drains: bool = True
    """The step first evicts the pods from the VM."""
    keeps_added_disks: bool = False
    """The step is a deletion that spares the disks that the user has added."""
    is_rebuild: bool = False
    """Unlike an undo, which has the same effect, a rebuild can be forced."""
    moves_data: bool = False
    """The step moves the k3s data to a data disk."""

    def accepting(self, *hazards: Hazard) -> "Disruption":
        return self._replace(accepted=self.accepted.union(hazards))


REFUSE, DEFER, WARN = Response.REFUSE, Response.DEFER, Response.WARN
IS_DOWN = Exempt("the VM is already down, so the step can only help")
STAYS_ON = Exempt("Proxmox neither stops the VM nor changes its hardware")
IS_DELETED = Exempt("the VM never starts again")
KEEPS_OS = Exempt("the VM keeps its OS, which needs no login to come back")

POLICY: Mapping[Hazard, Mapping[Effect, Response | Exempt]] = {
    Hazard.OWN_VM: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: REFUSE,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: WARN,  # the script of a UPS may run there
        Effect.DELETE: REFUSE,
    },
    Hazard.ETCD_QUORUM: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: REFUSE,
        Effect.REBOOT: REFUSE,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: Exempt("`stop` asks, for all of its VMs together"),
        Effect.DELETE: Exempt("the guards judge the smaller cluster that remains"),
    },
    Hazard.CANNOT_START: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: STAYS_ON,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.UNPARSABLE_CONFIG: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: REFUSE,
        Effect.REBOOT: REFUSE,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,  # the new OS gets the same files
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.UNSUPPORTED_K3S: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: REFUSE,
        Effect.REBOOT: KEEPS_OS,
        Effect.RESTART: REFUSE,  # only if that is part of a move to a data disk
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: KEEPS_OS,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.SSH_BLOCKED: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: KEEPS_OS,
        Effect.REBOOT: KEEPS_OS,
        Effect.RESTART: KEEPS_OS,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: KEEPS_OS,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.DEAD_NAME_SERVER: {
        Effect.START: WARN,
        Effect.RESET: WARN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: STAYS_ON,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: WARN,  # an undo must stay possible, and a rebuild has its preflight check
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.SHARED_DISK: {
        Effect.START: REFUSE,
        Effect.RESET: Exempt("the VM has its disks open already"),
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: STAYS_ON,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: Exempt("the VM only releases its disks"),
        Effect.DELETE: REFUSE,
    },
    Hazard.SECOND_OS: {
        Effect.START: WARN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: REFUSE,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.POSSIBLE_SECOND_OS: {
        Effect.START: WARN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: WARN,
        Effect.RESTART: WARN,
        Effect.SWAP_OS: WARN,
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.SECOND_DATA_DISK: {
        Effect.START: WARN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: REFUSE,
        Effect.RESTART: REFUSE,
        Effect.SWAP_OS: REFUSE,
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
    Hazard.LAST_REPLICA: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: DEFER,
        Effect.REBOOT: DEFER,
        Effect.RESTART: DEFER,
        Effect.SWAP_OS: DEFER,
        Effect.STOP: Exempt("`stop` names the volumes, for all of its VMs together"),
        Effect.DELETE: WARN,
    },
    Hazard.STRANDED_POD: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: DEFER,
        Effect.REBOOT: DEFER,
        Effect.RESTART: DEFER,
        Effect.SWAP_OS: DEFER,
        Effect.STOP: WARN,
        Effect.DELETE: Exempt("the guards against data loss name its volumes"),
    },
    Hazard.PENDING_CHANGES: {
        Effect.START: IS_DOWN,
        Effect.RESET: IS_DOWN,
        Effect.STOP_PODS: STAYS_ON,
        Effect.REBOOT: STAYS_ON,
        Effect.RESTART: WARN,
        Effect.SWAP_OS: WARN,
        Effect.STOP: WARN,
        Effect.DELETE: IS_DELETED,
    },
}


def choose_response(hazard: Hazard, step: Disruption, *, is_unattended: bool) -> Response | None:
    """Return what the hazard would mean for this step in this run, or None if there is no need to look for it."""
    # A VM that is off already cannot be taken down, so a step that leaves it running is only a start.
    is_start = step.vm.status.status == "stopped" and step.effect not in (Effect.STOP, Effect.DELETE)
    if hazard in (Hazard.SECOND_OS, Hazard.SECOND_DATA_DISK) and step.effect is Effect.SWAP_OS:
        is_start = False  # even a stopped VM has to keep its OS, since a new one could meet the wrong disk

    response = POLICY[hazard][Effect.START if is_start else step.effect]
    if isinstance(response, Exempt):
        return None
    if hazard in step.accepted or (response is DEFER and not is_unattended):
        return WARN
    return response
