"""The errors of storages, volumes and pvesm."""

from __future__ import annotations

import pytest

from replay.stage import Stage

STORAGES = "/nodes/pve1/storage"
VMS = "/nodes/pve1/qemu"


@pytest.mark.parametrize(
    ("params", "reason"),
    [
        ({"path": "/var/lib/x", "server": "192.0.2.9"}, "unexpected property 'server'"),
        ({}, "missing value for required option 'path'"),
    ],
)
def test_options_of_a_new_storage_fit_its_type(stage: Stage, params: dict[str, str], reason: str) -> None:
    reply = stage.ask("POST", "/storage", params={"storage": "extra", "type": "dir", **params})
    assert (reply.status, reply.reason) == (500, reason)


def test_path_of_a_storage_is_absolute(stage: Stage) -> None:
    reply = stage.ask("POST", "/storage", params={"storage": "extra", "type": "dir", "path": "var/lib"})
    assert reply.json["errors"] == {"path": "invalid format - value does not look like a valid absolute path\n"}


def test_type_that_the_emulator_does_not_have_is_refused_by_name(stage: Stage) -> None:
    reply = stage.ask("POST", "/storage", params={"storage": "far", "type": "lvm", "vgname": "group"})
    assert (reply.status, reply.reason) == (501, "Storage type 'lvm' not implemented")


@pytest.mark.parametrize(
    ("params", "reason"),
    [
        ({"delete": "path"}, "unable to delete required option 'path'"),
        ({"delete": "nonsense"}, "no such option 'nonsense'"),
        ({"delete": "content", "content": "iso"}, "cannot set and delete property 'content' at the same time!"),
        ({"server": "192.0.2.9"}, "unexpected property 'server'"),
    ],
)
def test_options_of_a_storage_that_cannot_be_changed(stage: Stage, params: dict[str, str], reason: str) -> None:
    reply = stage.ask("PUT", "/storage/local", params=params)
    assert (reply.status, reply.reason) == (500, f"update storage failed: {reason}")


def test_path_of_a_share_stays(stage: Stage) -> None:
    given = {"storage": "extra", "type": "nfs", "server": "192.0.2.9", "export": "/srv"}
    assert stage.ask("POST", "/storage", params=given).status == 200
    reply = stage.ask("PUT", "/storage/extra", params={"delete": "path"})
    assert reply.reason == "update storage failed: unable to delete required option 'path'"


def test_storage_is_listed_if_it_holds_one_of_the_content_types(stage: Stage) -> None:
    stage.ask("POST", "/storage", params={"storage": "isos", "type": "dir", "path": "/isos", "content": "iso"})
    shown = stage.ask("GET", STORAGES, params={"content": "iso,images"}).json["data"]
    assert {one["storage"] for one in shown} == {"local", "isos"}


@pytest.mark.parametrize(
    ("line", "code", "out", "err"),
    [
        ("pvesm alloc local 100 vm-100-disk-7 4M", 255, "", "unable to parse volume filename 'vm-100-disk-7'\n"),
        (
            "pvesm alloc local 100 '' 4M",
            0,
            "Formatting '/var/lib/vz/images/100/vm-100-disk-0.raw', fmt=raw size=4194304 preallocation=off\n"
            "successfully created 'local:100/vm-100-disk-0.raw'\n",
            "",
        ),
        (
            "pvesm alloc local 100 vm-100-disk-0.vmdk 4M",
            0,
            "Formatting '/var/lib/vz/images/100/vm-100-disk-0.vmdk', fmt=vmdk size=4194304 compat6=off"
            " hwversion=undefined\nsuccessfully created 'local:100/vm-100-disk-0.vmdk'\n",
            "",
        ),
        (
            "pvesm free import/disk.qcow2",
            255,
            "",
            "400 Parameter verification failed.\nvolume: no storage specified - incomplete volume ID\n"
            "pvesm free <volume> [OPTIONS]\n",
        ),
    ],
)
def test_pvesm_handles_edge_cases(stage: Stage, line: str, code: int, out: str, err: str) -> None:
    ran = stage.line(line)
    assert (ran.exit_code, ran.out, ran.err) == (code, out, err)


@pytest.mark.parametrize(
    ("option", "value", "text"),
    [
        ("scsi1", "local:iso/any.iso", "explicit 'media=cdrom' is required for iso images"),
        ("scsi1", "local:import/disk.qcow2", "content type needs to be 'images' or 'iso'"),
    ],
)
def test_drive_of_the_wrong_content_is_refused(stage: Stage, option: str, value: str, text: str) -> None:
    stage.as_root("POST", VMS, {"vmid": "100"})
    assert stage.ask("PUT", f"{VMS}/100/config", params={option: value}).json["errors"] == {option: text}


def test_unused_disk_is_an_image(stage: Stage) -> None:
    stage.as_root("POST", VMS, {"vmid": "100"})
    reply = stage.ask("PUT", f"{VMS}/100/config", params={"unused0": "local:import/disk.qcow2"})
    assert reply.reason == "unable to use volume local:import/disk.qcow2 - content type needs to be 'images'"
