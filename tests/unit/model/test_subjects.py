"""A line names its node or VM once, and a message about anything else is left as it is."""

import pytest

from homelab.model import subjects


@pytest.mark.parametrize(
    ("function", "message", "expected"),
    [
        (subjects.starts_with_name, "VM web1 is off", True),
        (subjects.starts_with_name, "web1: no space", True),
        (subjects.starts_with_name, "web10 is off", False),
        (subjects.with_name, "no space", "web1: no space"),
        (subjects.with_name, "no space on web1", "no space on web1"),
        (subjects.strip_name_prefix, "web1: no space", "no space"),
        (subjects.strip_name_prefix, "web2: no space", "web2: no space"),
        (subjects.with_pronoun, "web1 is off", "it is off"),
        (subjects.with_pronoun, "web10 is off", "web10 is off"),
        (subjects.without_label, "web1 is Ready", "Ready"),
        (subjects.without_label, "VM web1 (vmid=100) created", "VM 100 created"),
        (subjects.without_label, "VM web2 (vmid=101) created", "VM web2 (vmid=101) created"),
    ],
)
def test_only_the_given_name_is_recognized(function, message, expected):
    assert function(message, "web1") == expected


@pytest.mark.parametrize(("message", "expected"), [("web1 is off", "off"), ("web1 is a server", "is a server")])
def test_row_of_a_vm_keeps_the_verb_before_a_noun(message, expected):
    assert subjects.without_subject(message, "pve1", "web1") == expected


@pytest.mark.parametrize(
    ("reason", "expected"),
    [
        ("VM is locked (backup)", "web1 is locked (backup)"),
        ("VM was paused", "web1 was paused"),
        ("VM state is prelaunch", "web1 is left unchanged: VM state is prelaunch"),
    ],
)
def test_reason_about_a_vm_gets_its_name_as_the_subject(reason, expected):
    assert subjects.with_subject(reason, "web1", otherwise="web1 is left unchanged") == expected
