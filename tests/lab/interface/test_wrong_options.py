"""A mistake in --seed or --fault gives a message that lists the valid values, and never a crash."""

import pytest

from pvelab.__main__ import main
from pvelab.catalogue import UnknownChoice, parse_choice
from pvelab.faults.table import FAULTS
from pvelab.spec import NoSuchNode

RIGHT = {
    "node": "pve1",
    "machine": "k3s-server",
    "vm": "k3s-vm-pve1",
    "address": "192.168.4.9",
    "number": "1",
    "do": "error",
    "storage": "local",
    "privileges": "VM.Audit",
    "version": "8.1.4",
}


def test_a_guest_gets_the_host_name_that_is_given(capfd):
    fault = "guest-hostname:machine=k3s-vm-pve1,name=ubuntu"
    assert main(["--nodes", "1", "--pace", "test", "--fault", fault, "--", "echo", "ended"]) == 0
    assert capfd.readouterr().out == "ended\n"


@pytest.mark.parametrize("choice", [choice for choice, _ in FAULTS.described()])
def test_no_value_of_an_option_breaks_the_emulator(lab, choice):
    name, usual = parse_choice(choice)
    for option in usual:
        for value in ("", "nonsense", "-1", "nan", "all"):
            given = {key: RIGHT[key] for key in usual if usual[key] == "..." and key in RIGHT}
            try:
                lab.fault(name, **given | {option: value})
            except (UnknownChoice, NoSuchNode) as problem:
                assert str(problem)
            lab.clear_faults()


@pytest.mark.parametrize(
    ("fault", "said"),
    [
        ("neighbour:address=192.168.4.9,vm=k3s-vm-pve1", "k3s-vm-pve1 is not on: name a machine"),
        ("neighbour:address=pve1", "address=pve1: give an IP address"),
        ("wall:to=k3s-server", "to=k3s-server: give an IP address"),
        ("stuck-boot:vm=pve1", "no machine 'pve1'; there are or may be: k3s-server, k3s-vm-pve1"),
        ("on:do=error,node=pve9", "no machine 'pve9'"),
        ("clock-skew:seconds=nan", "seconds=nan: give a number"),
        ("guest-hostname:machine=k3s-vm-pve1,name=my vm", "name=my vm: give a host name"),
    ],
)
def test_error_message_names_the_fix(lab, fault, said):
    name, options = parse_choice(fault)
    with pytest.raises(UnknownChoice) as refused:
        lab.fault(name, **options)
    assert said in str(refused.value)
