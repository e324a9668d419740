"""Lines of `.env` as people paste them: from the runbook, and from the browser's address bar."""

import re
from pathlib import Path

import pytest

RUNBOOK = (Path(__file__).parents[3] / "RUNBOOK.md").read_text(encoding="utf-8")
NEW_NODE = re.findall(r"^\w+_N=.*\n", RUNBOOK, re.MULTILINE)


@pytest.fixture
def with_lines(lab, homelab):
    """Run `plan` with these lines appended to the emulator's `.env`."""

    def plan(*lines):
        file = lab.write_env(homelab.home / "pasted.env")
        file.write_text(file.read_text() + "".join(lines))
        return homelab.with_file(file, {}, "plan")

    return plan


@pytest.mark.parametrize("letter", ["N", "n"])
def test_new_node_pasted_from_the_runbook_stops_the_run_and_reports_the_missing_number(lab, with_lines, letter):
    run = with_lines(*(line.replace("_N=", f"_{letter}=") for line in NEW_NODE))

    assert run.exit_code == 2
    assert f"pasted.env: the node number is missing in NODE_{letter}, STORAGE_{letter}, " in run.err
    assert "Use the next free number: NODE_4, STORAGE_4, CPU_RATIO_4, MEMORY_RATIO_4\nFound 1 problem;" in run.err
    assert lab.requests == []


def test_key_with_a_placeholder_instead_of_a_number_is_reported(with_lines):
    run = with_lines("VM_DISK_SIZE_N=50G\n")

    assert run.exit_code == 2
    assert "the node number is missing in VM_DISK_SIZE_N: the last letter is a placeholder" in run.err


@pytest.mark.parametrize("lines", ["NODE_N=pve3\nSTORAGE_N=local\n", "NODE_N=\n", "LOCALE_N=1\n"])
def test_harmless_lines_do_not_stop_the_run(with_lines, lines):
    assert with_lines(lines).exit_code == 0


@pytest.mark.parametrize("form", ["https://{}", "https://{}/#v1:0:18:4:::::::", "HTTP://{}/"])
def test_node_address_may_be_pasted_from_the_browser(lab, homelab, form):
    host = form.format(f"{lab.network.node(1)}:8006")

    run = homelab("plan", "pve1", "--via", "api", NODE_HOST_1=host, PVE_IPS=None, PROXMOX_PORT="1")

    assert run.exit_code == 0, run.text
