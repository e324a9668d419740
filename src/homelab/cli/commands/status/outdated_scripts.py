"""Finds the VMs whose OS was not set up by the current version of their setup scripts, for `status`."""

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from homelab.config.setup_scripts import UnusableScript, combined_digest, read_scripts
from homelab.errors import run_hint
from homelab.model import TAG_UNFINISHED, NodeFacts
from homelab.runtime.invocation import command
from homelab.state import vm_notes


class OutdatedScript(NamedTuple):
    """A VM that has not run the current version of its setup scripts."""

    vm: str
    has_run: bool
    """True if the OS ran an older version, and False if it ran no script at all."""


def find(nodes: Iterable[NodeFacts]) -> tuple[list[OutdatedScript], list[str]]:
    """Return the VMs that are outdated, and a warning for each script that cannot be read."""
    outdated = []
    warnings = []
    for node in nodes:
        if node.vm is None or not node.config.setup_scripts or TAG_UNFINISHED in node.vm.config.tags:
            continue
        try:
            current = combined_digest(read_scripts(node.config.setup_scripts))
        except UnusableScript as error:
            warnings.append(f"{error}; this blocks rebuilds of the VMs that use it")
            continue
        applied = vm_notes.read(node.vm.config).setup_script
        if applied != current:
            outdated.append(OutdatedScript(node.config.vm_name, has_run=applied != ""))
    return outdated, list(dict.fromkeys(warnings))


def describe(outdated: Sequence[OutdatedScript]) -> list[str]:
    """Return one hint for the VMs with an older script, and one for those that ran none."""
    lines = []
    for has_run, text in ((True, "An older version of the setup script ran on"), (False, "No setup script has run on")):
        if names := [script.vm for script in outdated if script.has_run is has_run]:
            sentences = f"{text} {', '.join(names)}. To rebuild with the current script, run:"
            lines.append(run_hint(sentences, command("renew", *names)))
    return lines
