"""Reduces a question and the manual to the same terms, so that an owner's words find the manual's."""

import re
from collections.abc import Mapping
from functools import cache

_COMMON_REWRITES = {
    r"(?<=--)(\w+)-(?=\w)": r"\1_",  # --host-is-gone is an option, and not a host that is gone
    r"\bback(?:ed|ing|s)? ((?:\w+ ){0,2}?)up\b": r"backup \1",
}
"""Patterns and their replacements, for a page as well as a question."""
_OWNER_REWRITES = {
    r"\b(\w+n['\u2019]t|cannot|cant|doesnt|dont|isnt|wont|no longer)\b": "not",
    r"['\u2019]\w+|\bone of (my|our|the) (two|three|\d)\b|\bwhat now\b": "",
    r"\bk3s-vm-pve\d\b": "vm",
    r"(?<!-)\bpve\d\b": "host",
    r"\b(another|my|new|old|physical|second|third) server\b": r"\1 host",  # few owners mean a k3s server
    r"\b(from one|have one|just one|only|only one|single) (proxmox )?(box|host|machine|mini pc|server)\b": "only_host",
    r"\b\d+ ?[gt]i?b\b": "gib",
    r"\blast (month|week|\w+day)\b": r"earlier \1",
    r"\b(?:bring|get) ((?:\w+ ){0,4}?)back\b": r"restore \1",
    r"\broll(?:ed|ing)? ((?:\w+ ){0,4}?)back\b": r"rollback \1",
    r"\b(?:switch|turn) ((?:\w+ ){0,3}?)off\b": r"disable \1",
}
"""Patterns and their replacements for questions and titles, in order. The last ones join a split verb."""
_SYNONYMS = {
    "alert": "email, mail, notification, notify, telegram",
    "another": "a second, a third, additional, different, elsewhere, extra, one more, other, somewhere else",
    "app": "application, home assistant, immich, jellyfin, nextcloud, paperless, plex, vaultwarden, workload",
    "argo cd": "argocd",
    "automatic": "automatically, by itself, on its own",
    "backup": "archive, restore point, vzdump",
    "buy": "bought, ordered, picked up, purchase",
    "damaged": "corrupt, corruption, garbled, messed up",
    "database": "db",
    "database postgresql": "mariadb, mongodb, mysql, pg_dump, postgres",
    "dead": "blew, broke, death, die, dying, fried, gave up, not come back, not power on, not turn on, stopped working",
    "deleted lost": "deleted, destroyed, erased, nuked, removed, wiped",
    "difference": "differ, versus, vs",
    "disable": "deactivate, not want, opt out",
    "disk": "drive, hard disk, hard drive, harddrive, hdd, nvme, ssd",
    "earlier": "ago, older, previous, yesterday",
    "exclude": "leave out, left out, skip",
    "fail": "failure",
    "file": "album, document, photo, pic, picture, video",
    "fire": "burn, burnt, flood",
    "full": "fill, fill up, no room, no space, out of disk space, out of room, out of space",
    "gib": "gigabyte, terabyte",
    "host": "box, hypervisor, machine, mini pc, nuc, pc, proxmox host, proxmox machine, proxmox node, proxmox server",
    "host hardware": "fan, mainboard, motherboard, power supply, psu",
    "house": "apartment, basement",
    "keep": "kept, retain",
    "k3s": "k8s, kubernetes",
    "laptop": "mac, macbook, notebook, workstation",
    "lost": "disappear, gone, lose, losing, loss, missing, vanish",
    "manually": "by hand, immediately, on demand, right away, right now, trigger",
    "memory": "ram",
    "mistake": "accident, accidental, accidentally, oops",
    "move": "relocate, shift, transfer",
    "move migration": "migrate, migrating, migration",
    "nas": "network drive, network share, network storage, qnap, synology, truenas, unraid",
    "nightly": "each night, every day, every night, tonight",
    "offsite": "b2, backblaze, cloud storage, dropbox, google drive, hetzner, off site, off-site, onedrive, s3",
    "pi hole": "pihole",
    "power cut": "blackout, electricity, lost power, power failure, power loss, power outage, power went out",
    "proxmox backup server": "pbs, proxmox backup server",
    "redundant": "fault tolerant, high availability, highly available, redundancy",
    "remove": "delete, deleting, deletion, erase, get rid of, wipe",
    "replace": "swap, swapped, swapping",
    "resize": "bigger, enlarge, expand, extend, grow, increase, larger, shrink, smaller, too small",
    "restore": "retrieve, undelete",
    "retire": "decommission, sell",
    "rollback": "downgrade, go back, revert, undo",
    "server": "control plane, control plane node, master, master node",
    "size": "big, huge, large",
    "space": "capacity, room",
    "test": "drill, rehearse, validate, verify",
    "theft": "burglar, burglary, burgled, robbed, steal, stole, stolen, thief, thieves",
    "update": "patch, upgrade, upgrading",
    "usb": "external",
    "vm": "agent node, k3s node, node, virtual machine, worker, worker node",
    "volume": "persistent volume, pv, pvc",
    "whole": "complete, entire",
}
"""Each term replaces its synonyms, also if they end in -s, -ed or -ing. The longest synonym wins."""
_TERMS = {synonym: term for term, synonyms in _SYNONYMS.items() for synonym in synonyms.split(", ")}
_SYNONYM = re.compile(rf"\b({'|'.join(sorted(_TERMS, key=len, reverse=True))})(?:e?s|e?d|ing)?\b")
_FILLER = re.compile(
    r"a|about|actually|after|all|also|am|an|and|any|anymore|anything|are|as|at|be|been|being|but|by|can|could|did|do"
    r"|does|for|from|gets?|getting|go|got|had|happens?|has|have|how|i|if|in|into|is|it|its|just|like|make|many|me"
    r"|much|my|need|of|on|one|only|onto|or|our|please|put|really|should|so|some|someone|something|still|that|the"
    r"|their|them|then|there|they|this|to|use|using|want|was|way|we|were|what|which|why|will|with|would|you|your"
)
"""Words that say nothing about the subject. Many are rare in a manual, so they would count the most."""
_ENDING = re.compile(r"(?<=\w\w)(?<!s)s$|(?<=\w{3})(ie[sd]|ings?|ions?|ments?|ed|es|ly|e|y)$")


def extract_terms(text: str) -> list[str]:
    """Return the stems of the words that matter, in order. "My NUC won't turn on" has "host" and "dead"."""
    return list(_reduce(_rewrite(text, _COMMON_REWRITES | _OWNER_REWRITES)))


def skim_terms(text: str) -> list[str]:
    """Return the terms of each word on its own. That is much faster, and a page has few of an owner's phrases."""
    return [term for word in re.findall(r"\w+", _rewrite(text, _COMMON_REWRITES)) for term in _reduce(word)]


def _rewrite(text: str, rewrites: Mapping[str, str]) -> str:
    text = text.lower()
    for pattern, replacement in rewrites.items():
        text = re.sub(pattern, replacement, text)
    return text


@cache
def _reduce(text: str) -> tuple[str, ...]:
    """Return the stems of a lower-case text, after each synonym has become its term."""
    words = re.findall(r"\w+", _SYNONYM.sub(lambda match: _TERMS[match[1]], text))
    return tuple(filter(None, map(_stem, words)))


def _stem(word: str) -> str:
    """Return "stop" for "stops", "stopped" and "stopping", and "" for a filler word."""
    if _FILLER.fullmatch(word):
        return ""
    return re.sub(r"(?<=\w\w)([a-z])\1$", r"\1", _ENDING.sub("", word))
