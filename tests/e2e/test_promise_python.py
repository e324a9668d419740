"""The names that scripts import still exist. Calls from version 394877c work, or show their replacement."""

import os
from contextlib import contextmanager

import pytest

import homelab.context
from homelab import config, image_manager, network_validator
from homelab.assembly import connect
from homelab.health_checker import VMHealthChecker
from homelab.k3s_manager import K3sManager
from homelab.main import main
from homelab.report import Report
from homelab.runtime import SystemClock
from homelab.settings import Via
from homelab.vm_manager import delete_vm
from support.scenarios.world import vm_on

PVE, FOUND, OTHER = object(), object(), object()
"""Arguments that 394877c took and this version has no use for."""


@pytest.fixture
def script(lab, shared_clock, tmp_path, monkeypatch):
    """The arguments with which a script opens a context on a healthy emulator."""
    lab.reset("healthy")
    for name in list(os.environ):
        monkeypatch.delenv(name)
    monkeypatch.setenv("HOME", str(tmp_path))
    env_file = lab.write_env(tmp_path / "lab.env")
    return {"config": config.load(env_file, Via.AUTO), "via": Via.AUTO, "report": Report(), "clock": shared_clock}


@contextmanager
def opened(script):
    with homelab.context.opened(*script.values()) as context:
        yield context


@pytest.mark.parametrize(
    "call",
    [
        lambda: VMHealthChecker(PVE, FOUND, past=OTHER, ties=OTHER),
        lambda: K3sManager(OTHER, PVE, OTHER, OTHER, OTHER, OTHER, OTHER, OTHER),
        lambda: K3sManager(
            config=OTHER, pve=PVE, finder=OTHER, clock=OTHER, ways=OTHER, marking=OTHER, memory=OTHER, cordons=OTHER
        ),
        lambda: image_manager.ImageManager(PVE, OTHER, OTHER, OTHER, print),
        lambda: connect(OTHER, Via.AUTO, OTHER, SystemClock(), is_dry_run=True),
    ],
    ids=["VMHealthChecker", "K3sManager", "K3sManager by name", "ImageManager", "connect"],
)
def test_former_constructor_call_shows_the_new_one_which_works(script, call):
    with pytest.raises(TypeError) as refused:
        call()

    _, _, shown = str(refused.value).partition("call it like this: ")
    assert shown.startswith("with homelab.context.opened(")
    exec(shown, {"homelab": homelab, "ImageManager": image_manager.ImageManager, **globals(), **script})


def test_former_method_calls_show_the_new_ones(script):
    with opened(script) as context:
        k3s, images = K3sManager(context), image_manager.ImageManager(context)
        health = VMHealthChecker(context, k3s)

        with pytest.raises(TypeError, match=r"call it like this: health\.observe\(\)"):
            health.observe(k3s.observe)
        with pytest.raises(TypeError, match=r"call it like this: images\.note_age\(plan\)"):
            images.note_age(OTHER, is_dry_run=True)


def test_script_looks_at_vms_and_bridges_and_deletes_a_vm(lab, script):
    vmid, _ = vm_on(lab, "pve3")
    with opened(script) as context:
        k3s = K3sManager(context)
        facts = VMHealthChecker(context, k3s).observe()
        found = {node.name: (node.verdict.value, node.vm) for node in facts.nodes}

        assert {verdict for verdict, _ in found.values()} == {"healthy"}
        assert [network_validator.check(context.pve, node) for node in context.config.nodes] == [(), (), ()]
        delete_vm(context.pve, found["pve3"][1], k3s, lambda: None)

    assert vmid not in lab.snapshot()["vms"]


def test_main_takes_the_words_of_the_command_line_and_returns_the_exit_code():
    assert main(["--help"]) == 0
    assert main(["--nonsense"]) == 2
