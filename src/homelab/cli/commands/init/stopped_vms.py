"""What a run does with a stopped VM, as the owner of a new setup sees and changes it."""

from homelab.cli.commands.init.env_text import EnvSetting
from homelab.cli.commands.init.prompts import Prompts, parse_yes_or_no

KEY = "STOPPED_VM"
START_SETTING = EnvSetting(KEY, "start", "Start a stopped VM, and rebuild it only if that fails.")


def describe(*, starts: bool) -> str:
    if starts:
        return "A VM that a run finds stopped is started."
    return "A VM that a run finds stopped gets a fresh OS, and keeps its data."


def ask_whether_to_start(prompts: Prompts, *, starts: bool) -> bool:
    """Return True if the owner wants stopped VMs to be started instead of rebuilt. `starts` is the default."""

    def wants_rebuilds(answer: str) -> bool:
        return parse_yes_or_no({"rebuild": "yes", "start": "no"}.get(answer.lower(), answer))

    prompts.explain("A rebuild also repairs a VM that no longer boots. Otherwise, a stopped VM is first started.")
    return not prompts.ask("Rebuild stopped VMs?", "no" if starts else "yes", wants_rebuilds)
