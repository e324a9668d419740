"""The two keys with which `.env` names its schedule."""

from homelab.clients.proxmox.schedule_tokens import ScheduleToken
from homelab.config.files import file_identity
from homelab.context import Context
from homelab.model.settings import Config
from homelab.operations import env_edits
from homelab.operations.remote_schedule import settings_copy

MACHINE_KEY = "SCHEDULE_ON"
PUBLIC_KEY = "SCHEDULE_PUBKEY"


def choose_name(settings: Config, destination: str) -> str:
    """Return a name that a repeated command finds again. It differs by machine, so a move revokes the old token."""
    identity = repr((file_identity(settings.file), settings.nodes[0].vm_name, destination))
    return f"homelab-schedule-{settings_copy.digest(identity.encode())[:8]}"


def write(context: Context, schedule: ScheduleToken) -> None:
    env_edits.write(context, {MACHINE_KEY: schedule.machine, PUBLIC_KEY: f'"{schedule.public_key}"'})


def clear(context: Context, *, keeps_machine: bool) -> None:
    keys = [PUBLIC_KEY] if keeps_machine else [PUBLIC_KEY, MACHINE_KEY]
    if edits := {key: "" for key in keys if key in context.config.texts}:
        env_edits.write(context, edits)
