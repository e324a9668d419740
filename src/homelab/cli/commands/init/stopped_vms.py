"""What a run does with a stopped or stuck VM, as the owner of a new setup sees and changes it."""

from homelab.cli.commands.init.env_text import EnvBlock, EnvSetting
from homelab.cli.commands.init.prompts import Prompts, parse_yes_or_no
from homelab.config import writer

KEY = "STOPPED_VM"
START = EnvSetting(KEY, "start", "Start a stopped VM, and rebuild it only if that fails.")
REBUILD = EnvSetting(KEY, "rebuild", "A stopped VM gets a fresh OS, and keeps its data. Other values: start, keep.")
REBUILD_HUNG = EnvSetting(
    "HUNG_VM",
    "rebuild",
    "The schedule also rebuilds a VM that stays stuck after a restart. Other values: restart, report.",
)


def choose_settings(*, starts: bool) -> EnvBlock:
    """Return the settings for a new file. A rule in the environment is the owner's choice, and gets no addition."""
    if writer.is_in_environment(KEY):
        return []
    if starts:
        return [START]
    return [REBUILD] if writer.is_in_environment(REBUILD_HUNG.key) else [REBUILD, REBUILD_HUNG]


def describe(settings: EnvBlock) -> list[str]:
    """Return the line about these settings that is shown below the table, if there are any."""
    if START in settings:
        return ["A VM that a run finds stopped is started."]
    state = "stopped, or that stays stuck after a restart," if REBUILD_HUNG in settings else "stopped"
    return [f"A VM that a run finds {state} gets a fresh OS, and keeps its data."] if settings else []


def ask_whether_to_start(prompts: Prompts, *, starts: bool) -> bool:
    """Return True if the owner wants stopped VMs to be started instead of rebuilt. `starts` is the default."""

    def wants_rebuilds(answer: str) -> bool:
        return parse_yes_or_no({"rebuild": "yes", "start": "no"}.get(answer.lower(), answer))

    prompts.explain("A rebuild also repairs a VM that no longer boots. Otherwise, a stopped VM is first started.")
    return not prompts.ask("Rebuild stopped VMs?", "no" if starts else "yes", wants_rebuilds)
