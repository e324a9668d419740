"""Python programs run against the files of the emulated guest, not those of the machine that runs the emulator."""

import shlex

import pytest

VM = "k3s-vm-pve3"


@pytest.fixture(autouse=True)
def healthy(lab):
    lab.reset("healthy")


def python(lab, program):
    return lab.shell(VM, f"python3 -c {shlex.quote(program)} 2>&1; echo $?")


def test_program_reads_and_writes_the_files_of_the_guest(lab):
    program = (
        "import os\nwith open('/opt/a', 'w') as f: f.write('é')\nprint(os.listdir('/opt'), os.lstat('/opt/a').st_size)"
    )

    assert python(lab, program) == "['a'] 2\n0\n"
    assert lab.shell(VM, "cat /opt/a") == "é"


def test_mounted_disk_has_its_own_device_number(lab):
    program = "import os; print(len({os.lstat(path).st_dev for path in ('/', '/etc', '/etc/rancher')}))"

    assert python(lab, program) == "2\n0\n"


@pytest.mark.parametrize(
    ("program", "end"),
    [
        ("import ctypes", "python3: the module ctypes is not emulated\n1\n"),
        ("open('/missing')", "No such file or directory: '/missing'\n1\n"),
        ("import sys; sys.exit(3)", "3\n"),
    ],
)
def test_failure_is_reported_with_an_exit_code(lab, program, end):
    assert python(lab, program).endswith(end)
