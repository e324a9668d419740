"""Runs the commands that homelab has printed, as an owner who pastes them."""

import re
import shlex

ASKING = ("stop", "restore", "delete-vm", "rebuild")
"""The commands whose question the owner answers with yes."""


def list_commands(text):
    """Return the commands that the text has on lines of their own."""
    return re.findall(r"(?m)^ +((?:homelab|ssh|qm|mv|ha-manager|sleep)(?: .*)?)$", str(text))


def paste(home, commands, host=""):
    """Run each command of a `QuickStart`, which has to succeed. `host` gets those that name no machine."""
    lab = home.lab
    hosts = {lab.network.node(number): node.name for number, node in enumerate(lab.spec.nodes, start=1)}
    for line in commands:
        match shlex.split(line):
            case ["homelab", "ssh", name, *words]:  # the real ssh client would wait for simulated time
                lab.shell(name, " ".join(words))
            case ["homelab", "recover", *words]:
                home.must("recover", *words, typed="y\n")
            case ["homelab", verb, *words] if verb in ASKING:
                home.must(verb, *words, "--yes")
            case ["homelab", *words]:
                home.must(*words)
            case ["sleep", seconds]:
                home.clock.advance(int(seconds))
            case ["ssh", *_]:
                address, remote = re.search(r"root@(\S+) (.*)", line).groups()
                lab.shell(hosts[address], remote)
            case _:
                lab.shell(host, line)
