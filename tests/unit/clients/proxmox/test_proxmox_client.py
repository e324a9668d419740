"""Each write to Proxmox is sent once and verified. If its response is lost, the state decides."""

from __future__ import annotations

import hashlib
from pathlib import Path
from typing import Any

import pytest

from homelab.clients.proxmox.client import Proxmox
from homelab.clients.proxmox.connection import NodeConnection
from homelab.clients.proxmox.errors import build_refusal
from homelab.clients.proxmox.transport import StorageLocation, Upload
from homelab.clients.write_lock import NoLock
from homelab.errors import Misunderstood, NodeFailed, NotThere, Refused, TaskFailed, TimedOut, Undecided, Unreachable
from homelab.model.settings import Secret, Via
from homelab.model.sizes import format_size, parse_size
from support.clock import SteppingClock
from support.fake_shell import done
from support.fake_transport import Answers, FakeTransport, Turns

VM = "/nodes/pve1/qemu/100"
CONFIG = f"GET {VM}/config"
STATUS = f"GET {VM}/status/current"
TASKS = "GET /nodes/pve1/tasks"
CONTENT = "GET /nodes/pve1/storage/local/content"
UPID = "UPID:pve1:00000001:00000002:00000003:qmcreate:100:root@pam!home:"
TASK_OK = {f"GET /nodes/pve1/tasks/{UPID}/status": {"status": "stopped", "exitstatus": "OK"}}
LOST = Undecided("POST", "the connection was cut off", "look")
NO_WORKER = build_refusal("POST", "got no worker upid - start worker failed", 500)
RESOURCES = "GET /cluster/resources"
OTHER = {"type": "qemu", "vmid": 101, "node": "pve2", "name": "x"}
GONE = NotThere("GET", "Configuration file does not exist", status=500)
MADE = {"name": "vm", "scsi0": "local:100/d.raw,size=3584M", "digest": "d"}
PARAMS = {"vmid": "100", "name": "vm", "scsi0": "local:0,discard=on"}
RUNNING = {"status": "running", "qmpstatus": "running", "uptime": 50}
STOPPED = {"status": "stopped", "qmpstatus": "stopped"}
ACTIVE = {"upid": UPID, "type": "qmstart", "id": "100", "user": "root@pam", "starttime": 1}


def proxmox(answers: Answers) -> tuple[Proxmox, FakeTransport]:
    transport = FakeTransport(answers)
    return Proxmox(
        {"pve1": NodeConnection("pve1", transport, transport, Via.API, lambda *_: None)}, SteppingClock(), NoLock()
    ), transport


def writes(transport: FakeTransport) -> list[str]:
    return [key for key, _ in transport.calls if not key.startswith("GET")]


# --- create ----------------------------------------------------------------------------------------------------------


def test_created_vm_comes_back_as_its_config() -> None:
    pve, transport = proxmox({"POST /nodes/pve1/qemu": UPID, CONFIG: MADE, **TASK_OK})
    assert pve.create_vm("pve1", PARAMS).digest == "d"
    assert transport.calls[0] == ("POST /nodes/pve1/qemu", PARAMS)


def test_creation_whose_task_did_not_start_is_not_repeated_because_it_has_reserved_the_vmid() -> None:
    pve, transport = proxmox({"POST /nodes/pve1/qemu": NO_WORKER})

    with pytest.raises(TaskFailed, match="got no worker upid") as failed:
        pve.create_vm("pve1", PARAMS)

    assert writes(transport) == ["POST /nodes/pve1/qemu"]
    assert "busy host" in failed.value.cure, "there is no task whose log could be read"


@pytest.mark.parametrize(
    ("refusal", "attempts"), [(NO_WORKER, 6), (Refused("POST", "unable to parse worker upid", status=500), 1)]
)
def test_other_write_whose_task_did_not_start_is_repeated_a_few_times(refusal: Refused, attempts: int) -> None:
    pve, transport = proxmox({"DELETE /nodes/pve1/storage/local/content/local:iso/x.img": refusal})

    with pytest.raises(TaskFailed):
        pve.delete_volume("pve1", "local:iso/x.img")

    assert len(writes(transport)) == attempts


def test_image_path_is_imported_by_root() -> None:
    pve, transport = proxmox({"POST /nodes/pve1/qemu": UPID, **TASK_OK, CONFIG: MADE})
    pve.create_vm("pve1", PARAMS, import_path="/var/lib/vz/x.img")
    assert transport.calls[0][1]["scsi0"] == "local:0,discard=on,import-from=/var/lib/vz/x.img"


def test_taken_vmid_stays_refused_while_other_failures_are_failed_tasks() -> None:
    taken = Refused("POST", "unable to create VM 100 - VM 100 already exists on node 'pve1'", status=500)
    with pytest.raises(Refused):
        proxmox({"POST /nodes/pve1/qemu": taken})[0].create_vm("pve1", PARAMS)
    for_lack = Refused("POST", "storage 'x' does not exist", "choose", status=500)
    with pytest.raises(TaskFailed, match="storage 'x'") as failed:
        proxmox({"POST /nodes/pve1/qemu": for_lack})[0].create_vm("pve1", PARAMS)
    assert failed.value.cure == "choose"
    bad = Refused("POST", "Parameter verification failed.", status=400)
    with pytest.raises(Refused):
        proxmox({"POST /nodes/pve1/qemu": bad})[0].create_vm("pve1", PARAMS)


@pytest.mark.parametrize("answer", [None, 7, [[1]], "yes", "UPID:", "UPID:pve1/../x:1:2:3:qmcreate:100:root@pam:"])
def test_creation_without_a_task_id_is_verified_once_no_task_is_running(answer: object) -> None:
    made = {"POST /nodes/pve1/qemu": answer, TASKS: Turns([ACTIVE], []), CONFIG: MADE}
    pve, transport = proxmox(made)
    assert pve.create_vm("pve1", PARAMS).digest == "d"
    assert [key for key, _ in transport.calls] == ["POST /nodes/pve1/qemu", TASKS, TASKS, CONFIG]

    with pytest.raises(Misunderstood, match="is not a task ID"):
        proxmox({**made, CONFIG: {"lock": "create"}})[0].create_vm("pve1", PARAMS)


@pytest.mark.parametrize("shown", [{"name": "vm"}, {**MADE, "lock": "create"}, {**MADE, "name": "other"}])
def test_created_vm_that_differs_from_the_request_is_a_failure(shown: dict[str, str]) -> None:
    pve, _ = proxmox({"POST /nodes/pve1/qemu": UPID, **TASK_OK, CONFIG: shown})
    with pytest.raises(TaskFailed, match="does not show the change"):
        pve.create_vm("pve1", PARAMS)


def test_creation_with_a_lost_response_is_verified_after_its_task_ends() -> None:
    pve, transport = proxmox({"POST /nodes/pve1/qemu": LOST, TASKS: Turns([ACTIVE], [ACTIVE], []), CONFIG: MADE})
    assert pve.create_vm("pve1", PARAMS).name == "vm"
    assert writes(transport) == ["POST /nodes/pve1/qemu"]


@pytest.mark.parametrize("config", [GONE, {"name": "other"}])
def test_creation_that_cannot_be_verified_stays_undecided(config: Any) -> None:
    pve, transport = proxmox({"POST /nodes/pve1/qemu": LOST, TASKS: [], CONFIG: config})
    with pytest.raises(Undecided, match="cut off"):
        pve.create_vm("pve1", PARAMS)
    assert writes(transport) == ["POST /nodes/pve1/qemu"]


def test_outcome_stays_unknown_when_it_cannot_be_checked() -> None:
    pve, _ = proxmox({"POST /nodes/pve1/qemu": LOST, TASKS: Unreachable("GET", "down")})
    with pytest.raises(Undecided):
        pve.create_vm("pve1", PARAMS)


def test_unreadable_response_leaves_the_outcome_unknown() -> None:
    pve, _ = proxmox({"POST /nodes/pve1/qemu": Misunderstood("POST", "html"), TASKS: [], CONFIG: MADE})
    assert pve.create_vm("pve1", PARAMS).name == "vm"


# --- settings --------------------------------------------------------------------------------------------------------


def test_settings_are_sent_with_deletions_and_digest_and_seen_afterwards() -> None:
    after = {"tags": "b;a", "description": "x\n", "net0": "virtio=BC:24:11:00:00:01,bridge=vmbr0", "sshkeys": "k%0A"}
    pve, transport = proxmox({f"PUT {VM}/config": None, CONFIG: after})
    values = {"tags": "a;b", "description": "x", "net0": "virtio,bridge=vmbr0", "sshkeys": "k"}
    pve.set_vm("pve1", 100, values, delete=("cicustom", "lock"), digest="abc")
    assert transport.calls[0][1] == {**values, "delete": "cicustom,lock", "digest": "abc"}


@pytest.mark.parametrize(
    ("values", "delete", "after"),
    [({"onboot": "1"}, (), {"onboot": "0"}), ({}, ("cicustom",), {"cicustom": "x"}), ({"net0": "x"}, (), {})],
)
def test_setting_that_did_not_take_is_a_failure(
    values: dict[str, str], delete: tuple[str, ...], after: dict[str, str]
) -> None:
    pve, _ = proxmox({f"PUT {VM}/config": None, CONFIG: after})
    with pytest.raises(TaskFailed, match=r"setting (onboot|cicustom|net0) of VM 100 on pve1"):
        pve.set_vm("pve1", 100, values, delete=delete)


def test_refused_setting_stays_refused() -> None:
    stale = Refused("PUT", "checksum mismatch (file change by other user?)", status=500)
    pve, transport = proxmox({f"PUT {VM}/config": stale, CONFIG: MADE, STATUS: STOPPED})
    with pytest.raises(Refused, match="checksum"):
        pve.set_vm("pve1", 100, {"onboot": "1"}, digest="0")
    assert writes(transport) == [f"PUT {VM}/config"]


def test_password_is_set_and_shows_nowhere() -> None:
    pve, transport = proxmox({f"PUT {VM}/config": None, CONFIG: {"cipassword": "**********", "digest": "d1"}})
    pve.set_password("pve1", 100, Secret("canary"))
    assert transport.calls[1][1] == {"cipassword": "canary", "digest": "d1"}
    pve, _ = proxmox({f"PUT {VM}/config": None, CONFIG: {}})
    with pytest.raises(TaskFailed) as failed:
        pve.set_password("pve1", 100, Secret("canary"))
    assert "canary" not in str(failed.value)


# --- disks -----------------------------------------------------------------------------------------------------------


def disk(size: str) -> dict[str, str]:
    return {"scsi0": f"local:100/d.raw,size={size}"}


def test_disk_is_grown_and_its_size_verified() -> None:
    pve, transport = proxmox({f"PUT {VM}/resize": UPID, CONFIG: Turns(disk("3584M"), disk("20G")), **TASK_OK})
    pve.resize_disk("pve1", 100, "scsi0", 20 << 30)
    assert transport.calls[1] == (f"PUT {VM}/resize", {"disk": "scsi0", "size": "20G"})


def test_disk_that_is_large_enough_is_left_alone() -> None:
    pve, transport = proxmox({CONFIG: disk("32G")})
    pve.resize_disk("pve1", 100, "scsi0", 20 << 30)
    assert writes(transport) == []


def test_grown_disk_is_a_success_despite_other_output() -> None:
    said = Refused("PUT", "storage does not support content type 'import'", status=1)
    pve, _ = proxmox({f"PUT {VM}/resize": said, CONFIG: Turns(disk("3584M"), disk("20G"))})

    assert pve.resize_disk("pve1", 100, "scsi0", 20 << 30).values == disk("20G")


def test_growing_that_failed_silently_is_a_failure() -> None:
    pve, _ = proxmox({f"PUT {VM}/resize": None, CONFIG: disk("3584M")})
    with pytest.raises(TaskFailed, match="growing scsi0"):
        pve.resize_disk("pve1", 100, "scsi0", 20 << 30)
    refused = Refused("PUT", "disk 'scsi5' does not exist", status=500)
    pve, _ = proxmox({f"PUT {VM}/resize": refused, CONFIG: disk("3584M")})
    with pytest.raises(TaskFailed, match="scsi5"):
        pve.resize_disk("pve1", 100, "scsi5", 20 << 30)


@pytest.mark.parametrize(("text", "size"), [("512", 512), ("4K", 4096), ("1.5G", 3 << 29), ("2T", 2 << 40)])
def test_sizes_as_proxmox_writes_them(text: str, size: int) -> None:
    assert parse_size(text) == size
    assert parse_size(format_size(size)) == size
    with pytest.raises(Misunderstood):
        parse_size("big")


# --- power -----------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("action", "before", "after"),
    [
        ("start", STOPPED, RUNNING),
        ("stop", RUNNING, STOPPED),
        ("resume", {**RUNNING, "qmpstatus": "paused"}, RUNNING),
    ],
)
def test_power_action_is_over_when_the_status_shows_it(action: str, before: Any, after: Any) -> None:
    pve, _ = proxmox({f"POST {VM}/status/{action}": UPID, STATUS: Turns(before, before, after), **TASK_OK})
    status = getattr(pve, f"{action}_vm")("pve1", 100, timeout_s=60)
    assert status.status == after["status"]


def test_action_without_visible_effect_fails() -> None:
    pve, _ = proxmox({f"POST {VM}/status/start": UPID, **TASK_OK, STATUS: STOPPED})
    with pytest.raises(TaskFailed, match="start of VM 100 on pve1"):
        pve.start_vm("pve1", 100)


@pytest.mark.parametrize(
    "answer", [Refused("POST", "VM 100 already running", status=500), TaskFailed("start", "running")]
)
def test_vm_already_in_the_target_state_is_a_success(answer: Exception) -> None:
    pve, _ = proxmox({f"POST {VM}/status/start": answer, STATUS: RUNNING})
    assert pve.start_vm("pve1", 100).status == "running"


def test_start_that_failed_says_why_on_both_transports() -> None:
    for refused in (Refused("POST", "bridge 'vmbr9' does not exist", status=500), TaskFailed("POST", "bridge 'vmbr9'")):
        pve, _ = proxmox({f"POST {VM}/status/start": refused, STATUS: STOPPED})
        with pytest.raises(TaskFailed, match="bridge 'vmbr9'"):
            pve.start_vm("pve1", 100)


def test_start_whose_answer_was_lost_counts_when_the_vm_runs() -> None:
    pve, transport = proxmox({f"POST {VM}/status/start": LOST, TASKS: [], STATUS: RUNNING})
    assert pve.start_vm("pve1", 100).status == "running"
    pve, transport = proxmox({f"POST {VM}/status/start": LOST, TASKS: [], STATUS: STOPPED})
    with pytest.raises(Undecided):
        pve.start_vm("pve1", 100)
    assert len(writes(transport)) == 1


# --- delete ----------------------------------------------------------------------------------------------------------


def test_delete_keeps_jobs_and_other_disks_and_waits_until_the_config_is_gone() -> None:
    pve, transport = proxmox({f"DELETE {VM}": UPID, CONFIG: Turns(MADE, MADE, GONE), **TASK_OK})
    pve.delete_vm("pve1", 100)
    assert transport.calls[0][1] == {"purge": 0, "destroy-unreferenced-disks": 0}


def test_deleting_a_missing_vm_succeeds() -> None:
    proxmox({f"DELETE {VM}": GONE, RESOURCES: [OTHER]})[0].delete_vm("pve1", 100)


def test_vm_that_has_moved_just_before_its_delete_is_not_gone() -> None:
    pve, _ = proxmox({f"DELETE {VM}": GONE, RESOURCES: [OTHER, {**OTHER, "vmid": 100}]})
    with pytest.raises(Refused, match="removal of VM 100 on pve1: the VM has moved to pve2"):
        pve.delete_vm("pve1", 100)


def test_vm_that_stays_after_its_delete_is_a_time_out() -> None:
    pve, _ = proxmox({f"DELETE {VM}": UPID, **TASK_OK, CONFIG: MADE})
    with pytest.raises(TimedOut, match="removal of VM 100"):
        pve.delete_vm("pve1", 100)


def test_deletion_with_a_lost_response_is_verified_by_reading_the_state() -> None:
    pve, _ = proxmox({f"DELETE {VM}": LOST, TASKS: [], CONFIG: GONE})
    pve.delete_vm("pve1", 100)
    pve, transport = proxmox({f"DELETE {VM}": LOST, TASKS: [], CONFIG: MADE})
    with pytest.raises(Undecided):
        pve.delete_vm("pve1", 100)
    assert len(writes(transport)) == 1


def test_read_error_is_never_mistaken_for_deletion() -> None:
    pve, _ = proxmox({f"DELETE {VM}": UPID, **TASK_OK, CONFIG: Misunderstood("GET", "html")})
    with pytest.raises(Misunderstood):
        pve.delete_vm("pve1", 100)


# --- storages --------------------------------------------------------------------------------------------------------

VOLUME = "local:import/x.qcow2"
LISTED = [{"volid": VOLUME, "content": "import", "size": 5}]


def upload(tmp_path: Path) -> Upload:
    source = tmp_path / "x"
    source.write_bytes(b"12345")
    return Upload(source, "pve1", StorageLocation("local", "import", "x.qcow2"), hashlib.sha256(b"12345").hexdigest())


def test_upload_is_seen_in_the_storage(tmp_path: Path) -> None:
    assert proxmox({CONTENT: LISTED})[0].upload(upload(tmp_path)) == VOLUME
    with pytest.raises(TaskFailed, match="has 4 bytes instead of 5"):
        proxmox({CONTENT: [{**LISTED[0], "size": 4}]})[0].upload(upload(tmp_path))


def test_upload_whose_answer_was_lost_is_decided_by_size(tmp_path: Path) -> None:
    assert proxmox({"put_file": LOST, CONTENT: LISTED})[0].upload(upload(tmp_path)) == VOLUME
    with pytest.raises(Undecided):
        proxmox({"put_file": LOST, CONTENT: []})[0].upload(upload(tmp_path))


def fetch(pve: Proxmox) -> str:
    return pve.download_url("pve1", StorageLocation("local", "import", "x.qcow2"), "http://x/y", "00")


def test_download_by_the_node_is_checked_and_seen() -> None:
    post = "POST /nodes/pve1/storage/local/download-url"
    pve, transport = proxmox({post: UPID, CONTENT: LISTED, **TASK_OK})
    assert fetch(pve) == VOLUME
    assert (transport.calls[0][1]["checksum"], transport.calls[0][1]["checksum-algorithm"]) == ("00", "sha256")
    assert fetch(proxmox({post: LOST, CONTENT: LISTED})[0]) == VOLUME
    with pytest.raises(Undecided):
        fetch(proxmox({post: LOST, CONTENT: []})[0])
    with pytest.raises(TaskFailed, match="does not exist after the download"):
        fetch(proxmox({post: UPID, CONTENT: [], **TASK_OK})[0])


@pytest.mark.parametrize(
    ("attributes", "path"),
    [
        ({"path": "/var/lib/vz/x.img"}, "/var/lib/vz/x.img"),
        ({"path": "--help"}, f"/store/{VOLUME}"),
        ({}, f"/store/{VOLUME}"),
        (Refused("GET", "volume_size_info failed - no format", status=500), f"/store/{VOLUME}"),
    ],
)
def test_image_path_comes_from_the_api_or_otherwise_from_pvesm(attributes: object, path: str) -> None:
    pve, _ = proxmox({f"{CONTENT}/{VOLUME}": attributes})
    assert pve.image_path("pve1", VOLUME) == path


def test_checksum_is_computed_as_root() -> None:
    pve, transport = proxmox({})
    transport.respond = lambda _: done(f"{'00ff' * 16}  /x\n")
    assert pve.hash_file("pve1", "/x") == "00ff" * 16


# --- pools -----------------------------------------------------------------------------------------------------------


def test_pool_is_changed_by_the_first_node_that_is_reached() -> None:
    off = FakeTransport({"POST /pools": Unreachable("pve1", "off", "switch it on")})
    on = FakeTransport({"POST /pools": None})
    links = {
        name: NodeConnection(name, transport, None, Via.API, lambda *_: None)
        for name, transport in (("pve1", off), ("pve2", on))
    }

    Proxmox(links, SteppingClock(), NoLock()).create_pool("p", "c")

    assert on.calls == [("POST /pools", {"poolid": "p", "comment": "c"})]


def test_pool_that_no_node_can_be_asked_about_is_unreachable() -> None:
    pve, _ = proxmox({"DELETE /pools/p": Unreachable("pve1", "off", "switch it on")})

    with pytest.raises(Unreachable, match="off"):
        pve.delete_pool("p")


# --- the guest agent ---------------------------------------------------------------------------------------------

EXEC = f"{VM}/agent/exec"


def test_program_in_a_guest_is_waited_for() -> None:
    ended = {"exited": 1, "exitcode": 3, "out-data": "out", "err-data": "err"}
    pve, transport = proxmox({f"POST {EXEC}": {"pid": 7}, f"GET {EXEC}-status": Turns({"exited": 0}, ended)})

    result = pve.agent_exec("pve1", 100, ["hostname", "-f"])

    assert (result.exit_code, result.stdout, result.stderr) == (3, "out", "err")
    assert transport.calls[:2] == [
        (f"POST {EXEC}", {"command": ["hostname", "-f"]}),
        (f"GET {EXEC}-status", {"pid": 7}),
    ]


def test_program_in_a_guest_that_does_not_end_is_reported_without_its_output() -> None:
    pve, _ = proxmox({f"POST {EXEC}": {"pid": 7}, f"GET {EXEC}-status": {"exited": 0, "out-data": "canary"}})

    with pytest.raises(TimedOut) as late:
        pve.agent_exec("pve1", 100, ["sleep", "1d"], timeout_s=5)

    assert late.value.what == "the guest agent of VM 100 on pve1, running sleep"
    assert "qm guest exec-status 100 7" in late.value.cure
    assert "canary" not in str(late.value)


@pytest.mark.parametrize(("flag", "size"), [(1, 0), (0, 16 << 20)], ids=["flag", "qemu-8.2"])
def test_output_truncated_by_the_agent_is_rejected(flag: int, size: int) -> None:
    pve, _ = proxmox(
        {
            f"POST {EXEC}": {"pid": 7},
            f"GET {EXEC}-status": {"exited": True, "exitcode": 0, "out-truncated": flag, "out-data": "x" * size},
        }
    )

    with pytest.raises(Misunderstood):
        pve.agent_exec("pve1", 100, ["cat", "/dev/zero"])


CLOUD_INIT = "/etc/pve/nodes/pve1/qemu-server/101.conf:[special:cloudinit]"


@pytest.mark.parametrize(
    ("lines", "is_shared", "is_named"),
    [
        ((), True, False),
        (("/etc/pve/nodes/pve1/qemu-server/100.conf:cicustom: vendor=local:snippets/v.yaml",), True, False),
        (("/etc/pve/nodes/pve1/qemu-server/1100.conf:cicustom: vendor=local:snippets/v.yaml",), False, True),
        (("/etc/pve/nodes/pve2/qemu-server/1100.conf:cicustom: vendor=local:snippets/v.yaml",), True, True),
        (("/etc/pve/nodes/pve2/qemu-server/1100.conf:cicustom: vendor=local:snippets/v.yaml",), False, False),
        (
            (
                "/etc/pve/nodes/pve1/qemu-server/101.conf:[before]",
                "/etc/pve/nodes/pve1/qemu-server/101.conf:x: local:snippets/v.yaml",
            ),
            False,
            True,
        ),
        ((CLOUD_INIT, "/etc/pve/nodes/pve1/qemu-server/101.conf:x: local:snippets/v.yaml"), False, False),
        ((CLOUD_INIT, "/etc/pve/nodes/pve1/qemu-server/102.conf:x: local:snippets/v.yaml"), False, True),
        (("/etc/pve/nodes/pve1/lxc/103.conf:description: local:snippets/v.yaml",), True, False),
    ],
    ids=[
        "nowhere",
        "itself",
        "own",
        "shared",
        "elsewhere",
        "snapshot",
        "drive-of-another",
        "another-file",
        "container",
    ],
)
def test_snippet_is_in_use_while_another_vm_references_it(
    lines: tuple[str, ...], is_shared: bool, is_named: bool
) -> None:
    storage = {"storage": "local", "type": "dir", "content": "snippets", "shared": int(is_shared)}
    pve, transport = proxmox({"GET /nodes/pve1/storage": [{**storage, "active": 1, "enabled": 1}]})
    transport.respond = lambda _command: done("\n".join(lines))
    assert pve.is_used_by_vms("pve1", "local:snippets/v.yaml", except_vmid=100) is is_named


VANISHED = "grep: pve2/qemu-server/101.conf: No such file or directory"


def test_config_search_is_retried_if_a_vm_disappears() -> None:
    pve, transport = proxmox({"GET /nodes/pve1/storage": []})
    answers = iter([done(stderr=VANISHED, exit_code=2), done(stderr=VANISHED, exit_code=2), done(exit_code=1)])
    transport.respond = lambda _command: next(answers)

    assert pve.is_used_by_vms("pve1", "local:snippets/v.yaml") is False


def test_unsearchable_configs_do_not_prove_that_a_name_is_free() -> None:
    pve, transport = proxmox({"GET /nodes/pve1/storage": []})
    transport.respond = lambda _command: done(stderr="grep: pve2: Input/output error", exit_code=2)

    with pytest.raises(Refused, match="Input/output error"):
        pve.is_used_by_vms("pve1", "local:snippets/v.yaml")


def test_growing_that_keeps_timing_out_is_tried_five_times_with_one_more_mib_each() -> None:
    timeout = Refused("PUT", "command 'qemu-img resize' failed: got timeout", status=500)
    pve, transport = proxmox({f"PUT {VM}/resize": timeout, CONFIG: disk("3584M")})

    with pytest.raises(TaskFailed, match="got timeout"):
        pve.resize_disk("pve1", 100, "scsi0", 20 << 30)

    sizes = [params["size"] for key, params in transport.calls if key.startswith("PUT")]
    assert sizes == ["20G", "20481M", "20482M", "20483M", "20484M"]


def test_unrelated_refusal_does_not_mean_that_nobody_is_changing_the_vm() -> None:
    pve, _ = proxmox({CONFIG: MADE, f"PUT {VM}/config": Refused("PUT", "Permission check failed", status=403)})

    with pytest.raises(Refused, match="Permission check failed"):
        pve.is_being_changed("pve1", 100)


@pytest.mark.parametrize(
    ("rows", "error"),
    [
        ([], Misunderstood),
        ([{"type": "master", "quorate": 1}], Misunderstood),
        ([{"type": "master", "quorate": 1}, {"type": "quorum", "quorate": 0}], NodeFailed),
    ],
)
def test_only_the_entry_for_the_quorum_can_confirm_it(rows: list[dict[str, Any]], error: type[Exception]) -> None:
    pve, _ = proxmox({"GET /cluster/ha/status/current": rows})

    with pytest.raises(error, match="quorum"):
        pve.require_quorum("pve1")
