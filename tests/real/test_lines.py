"""The emulator's guest answers the lines of lines.txt as a real Linux does."""

import pytest

from pvelab.lab import Lab, LabSpec
from real.lab import RealLab
from real.lines import blocks, fresh_vm, typed
from support.clock import SteppingClock

pytestmark = pytest.mark.real_guests

DROPPED_CAPABILITIES = {"CAP_SYS_MODULE": 16, "CAP_SYS_TIME": 25, "CAP_MAC_ADMIN": 33}


@pytest.fixture(scope="module")
def labs(tmp_path_factory):
    emulated = Lab(LabSpec(), tmp_path_factory.mktemp("emulated"), SteppingClock())
    with emulated, RealLab(LabSpec(), tmp_path_factory.mktemp("real")) as real:
        yield emulated, real


@pytest.mark.parametrize("title", blocks())
def test_both_guests_answer_the_same(labs, title):
    for lab in labs:
        fresh_vm(lab, "8" if title.endswith("Proxmox VE 8") else "9")
    differences = []

    for line in blocks()[title]:
        emulated, real = (typed(lab, line) for lab in labs)
        if emulated.comparable(line) != real.comparable(line):
            differences.append(f"$ {line}\n  emulated: {emulated}\n  real:     {real}")

    if differences:
        pytest.fail("\n".join(differences), pytrace=False)


def test_real_guest_lacks_the_capabilities_to_change_the_clock_and_the_kernel(labs):
    _, real = labs
    fresh_vm(real, "9")

    for process in ("1", "self"):
        bounding_set = int(typed(real, f"grep CapBnd /proc/{process}/status").out.split()[1], 16)

        assert [name for name, bit in DROPPED_CAPABILITIES.items() if bounding_set >> bit & 1] == []
    assert typed(real, "findmnt -no OPTIONS /sys/kernel/mm").out.startswith("ro,")
