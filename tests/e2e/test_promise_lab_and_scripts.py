"""`python -m pvelab` has the seeds, faults and options of version 394877c; `scripts/test` runs every check."""

import re
import shutil
import subprocess
from pathlib import Path

import pytest

from pvelab.__main__ import main

SEEDS = """
fresh:servers=1,datastore=,where=outside,flags=,vip=
old-env
healthy:servers=1,datastore=,where=outside,flags=,vip=,without=
self-founded:servers=3
unjoined:servers=1,datastore=,where=outside,flags=,vip=
stopped:by=crash
stopped-server:by=crash
paused
power-cut:host_uptime_s=1200.0
unknown:state=io-error,lock=
half-built
"""
FAULTS = """
guest-ssh:machine=all,mode=refused
neighbour:address=...,mac=,vm=,state=STALE,device=vmbr0,node=all
unheard:vm=...
server-off:machine=...
wall:machine=all,port=6443,to=all,mode=drop
clock-skew:machine=all,seconds=-600.0
no-default-route:machine=all
guest-disk-full:machine=...,left=41943040
k3s-trouble:kind=...,machine=all
node-flaps:machine=all,after=10.0,seconds=60.0
cloud-init:how=...,machine=all
apt-lock:machine=all
guest-hostname:machine=...,name=ubuntu
new-address:machine=...
k3s-download:how=...,file=k3s
pod-on:node=...,kind=plain,pod=web-0
node-password:node=...
ghost-member:node=...
learner:node=k3s-halfway,for_ever=0
server-token:how=...,machine=all
kubernetes-api:machine=all,mode=refused
other-cluster
lost-removal
at:number=...,do=...,node=all,wire=all,only=all,text=broken by the lab,status=0,seconds=30.0
on:do=...,method=,path=,command=,node=all,wire=all,times=0,text=broken by the lab,status=0,seconds=30.0
image-broken:how=...
sums-broken:how=...
image-renewed:days=30
node-down:node=...,mode=refused
api-down:node=all,mode=refused
ssh-refused:node=all,mode=refused
bad-certificate:node=all
stuck-boot:vm=all
agent-missing:vm=all
task-fails:kind=...,text=broken by the lab,node=all
storage-full:node=...,storage=...
storage-offline:storage=...
config-missing:node=all
no-quorum
token-lacks:privileges=...,path=/
bridge-missing:node=...,bridge=vmbr0
bridge-down:node=...,bridge=vmbr0
host-clock:node=...,seconds=-600.0
other-release:version=...
join-fails:how=...,vm=all
"""
"""What `python -m pvelab --list` showed: options with their defaults, `...` where one has to be given."""


def choices(lines):
    """Each name with its options."""
    found = (line.strip().partition(":") for line in lines if line.strip())
    return {name: set(options.split(",")) - {""} for name, _, options in found}


def is_kept(before, now):
    """Return whether all options still exist with their defaults, and no new one is required."""
    return now is not None and before <= now and not any(option.endswith("=...") for option in now - before)


@pytest.mark.parametrize(("title", "offered"), [("Seeds", SEEDS), ("Faults", FAULTS)], ids=["seeds", "faults"])
def test_lab_offers_each_seed_and_fault_with_its_options(title, offered, capsys):
    main(["--list"])

    section = re.search(rf"^{title}:\n((?: .*\n)+)", capsys.readouterr().out, re.MULTILINE)
    now = choices(line for line in section[1].splitlines() if re.match(r"  \S", line))
    before = choices(offered.splitlines())
    assert [name for name, options in before.items() if not is_kept(options, now.get(name))] == []


CHECKS = """#!/bin/sh
echo "$@" >> calls
case "$*" in *"$FAILS"*) exit 3 ;; esac
"""


def test_every_check_runs_though_one_fails_and_its_exit_code_is_the_end(tmp_path):
    project, python = tmp_path / "pro ject", tmp_path / "pro ject/.venv/bin/python"
    for file, text in ((project / "scripts/setup", "#!/bin/sh\n"), (python, CHECKS)):
        file.parent.mkdir(parents=True)
        file.write_text(text)
        file.chmod(0o755)
    shutil.copy(Path(__file__).parents[2] / "scripts/test", project / "scripts")

    run = subprocess.run(
        [project / "scripts/test", "-k", "some thing"],
        env={"PATH": "/usr/bin:/bin", "FAILS": "ruff check"},
        cwd=tmp_path, capture_output=True, text=True, timeout=20, check=False,
    )  # fmt: skip

    assert (run.returncode, run.stderr) == (3, "scripts/test: failed: ruff\n")
    calls = (project / "calls").read_text().splitlines()
    assert [call.split()[1] for call in calls] == ["ruff", "ruff", "mypy", "mypy", "pytest"]
    assert calls[-1].endswith("-k some thing")


def test_tests_that_a_script_names_are_there():
    project = Path(__file__).parents[2]
    texts = [path.read_text() for path in (project / "scripts").iterdir() if path.is_file()]
    named = re.findall(r"\btests/\w+", "\n".join(texts))
    assert [path for path in named if not (project / path).exists()] == []
