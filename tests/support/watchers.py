"""Looks at the emulated hosts that may watch a schedule."""

import email
import email.policy

from pvelab.proxmox.commands.alarms import MAILBOX


def list_timers(lab):
    """Return the hosts on which an alarm is waiting."""
    return lab.look(lambda world: [name for name, node in world.nodes.items() if any("alarm" in x for x in node.units)])


def list_leftovers(lab):
    """Return the folders of alarms on all hosts."""
    names = lab.look(lambda world: [name for node in world.nodes.values() for name in node.files.names("/run")])
    return [name for name in names if name.endswith("-alarm")]


def read_mail_titles(lab, host):
    texts = lab.shell(host, f"cat {MAILBOX} || true").split("From lab\n")[1:]
    mails = [email.message_from_string(text, policy=email.policy.default) for text in texts]
    return [mail["Subject"].partition("] ")[2] for mail in mails]


def read_uptimes(lab, host):
    """Return when the host last booted, and when it last went down."""
    return lab.look(lambda world: (world.nodes[host].booted_at, world.nodes[host].down_since))
