"""Proposes a move in place of a further VM, if `init` finds a new host while two servers share one."""

from collections.abc import Collection

from homelab.cli.commands.init.prompts import Prompts, parse_yes_or_no
from homelab.context import lifecycle
from homelab.errors import join_hints, run_hint
from homelab.k3s_manager import K3sManager
from homelab.model.settings import Config, Via
from homelab.moves.crowded_servers import MoveAdvice, advise_move
from homelab.operations.power import selection
from homelab.report import Report
from homelab.runtime.clock import Clock


def propose_move(
    settings: Config, via: Via, new_hosts: Collection[str], prompts: Prompts, clock: Clock
) -> MoveAdvice | None:
    """Return the move for which one of the new hosts stays empty, unless the owner wants a VM there. Raises Failed."""
    with lifecycle.opened(settings, via, Report.silent(), clock, is_dry_run=True) as context:
        facts = selection.observe(context, K3sManager(context))
        advice = advise_move(context, facts.nodes, facts.k3s, new_hosts)
    if advice is None:
        return None

    prompts.say(f"Two of your servers share a host. With one of them on {advice.host}, any host can fail.")
    if prompts.can_answer and prompts.ask(f"Add a further VM on {advice.host} instead?", "no", parse_yes_or_no):
        return None
    return advice


def describe_next_step(advice: MoveAdvice) -> str:
    if advice.obstacle is None:
        return run_hint(f"Next, move {advice.vm_name} to {advice.host}:", advice.command)
    obstacle = advice.obstacle
    reason = f"{advice.vm_name} cannot move to {advice.host} yet, because {obstacle.why or obstacle.what}."
    return join_hints(reason, obstacle.cure, "Then run init again.")
