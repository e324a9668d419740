"""Suggests the command that the user meant by a word that is not a command."""

from difflib import get_close_matches

from homelab.cli.command_table import COMMANDS
from homelab.errors import run_hint
from homelab.runtime.invocation import command

_SYNONYMS = {
    "up": ["start --all", "plan"],
    "boot resume unpause wake poweron power-on uncordon": ["start NAME"],
    "shutdown halt off poweroff power-off pause suspend drain cordon maintenance": ["stop NAME"],
    "down": ["stop --all"],
    "reboot reset reload": ["restart NAME"],
    "resize scale": ["plan"],
    "apply deploy sync reconcile repair fix provision join": [""],
    "create bootstrap install new": ["create-cluster"],
    "setup configure config add add-node": ["init"],
    "ls list ps get show info nodes state": ["status"],
    "diff preview dry-run": ["plan"],
    "check validate verify test": ["doctor"],
    "login shell exec connect console": ["ssh NAME"],
    "update": ["upgrade", "renew"],
    "replace recreate reinstall": ["rebuild NAME"],
    "rollback revert": ["undo NAME"],
    "snapshot save": ["backup"],
    "rm remove delete": ["delete-vm NAME"],
    "teardown purge": ["destroy"],
    "uninstall": ["help uninstall"],
    "cron timer": ["schedule"],
    "kubectl": ["kubeconfig"],
}
"""Words that similar tools use, and the arguments that do the same in homelab."""


def suggest_command(word: str) -> str:
    """Return a hint with the command lines that the word may stand for, or with the one that lists all commands."""
    candidates = _find_candidates(word.lower())
    if not candidates:
        return run_hint("To list the commands, run:", command("--help"))
    question = "Did you mean this?" if len(candidates) == 1 else "Did you mean one of these?"
    return run_hint(question, *(command(*candidate.split()) for candidate in candidates))


def _find_candidates(word: str) -> list[str]:
    """Return the synonyms of the word, or else the commands that start with it, or else the most similar command."""
    for words, candidates in _SYNONYMS.items():
        if word in words.split():
            return candidates
    return [name for name in COMMANDS if word and name.startswith(word)] or get_close_matches(word, COMMANDS, 1)
