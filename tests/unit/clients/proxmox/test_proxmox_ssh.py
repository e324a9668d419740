"""The SSH transport: translating calls to commands, interpreting their results, and uploading files."""

from __future__ import annotations

import hashlib
import json
import re
import threading
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import MappingProxyType
from typing import Any

import pytest

from homelab.clients.proxmox.ssh_transport import MAX_PARALLEL_READS, SshTransport
from homelab.clients.proxmox.transport import StorageLocation, Upload
from homelab.clients.ssh.shell import CommandResult
from homelab.errors import Misunderstood, NotThere, Refused, TimedOut, Undecided, Unreachable
from support.fake_shell import FakeShell, FileShell, Respond, done

RECORDINGS = Path(__file__).parents[3] / "data" / "recordings"


def transport(respond: Respond, *, user: str = "root", node: str = "pve1") -> tuple[SshTransport, FakeShell]:
    shell = FakeShell(respond)
    return SshTransport(node, shell, user), shell


def always(stdout: str = "", stderr: str = "", exit_code: int = 0) -> Respond:
    return lambda _line, _typed: done(stdout, stderr, exit_code)


@pytest.mark.parametrize(
    ("call", "command"),
    [
        (("GET", "/nodes/pve2/tasks", {"vmid": 100}), "pvesh get /nodes/pve2/tasks --vmid 100 --output-format json"),
        (("POST", "/nodes/pve1/qemu", {"vmid": 100, "name": "a b"}), "qm create 100 --name 'a b'"),
        (("PUT", "/nodes/pve1/qemu/100/config", {"onboot": True}), "qm set 100 --onboot 1"),
        (("PUT", "/nodes/pve1/qemu/100/resize", {"disk": "scsi0", "size": "20G"}), "qm resize 100 scsi0 20G"),
        (("POST", "/nodes/pve1/qemu/100/status/start", None), "qm start 100"),
        (("POST", "/nodes/pve1/qemu/100/status/stop", None), "qm stop 100"),
        (("POST", "/nodes/pve1/qemu/100/status/resume", None), "qm resume 100"),
        (("DELETE", "/nodes/pve1/qemu/100", {"purge": 0}), "qm destroy 100 --purge 0"),
        (
            ("POST", "/nodes/pve1/storage/local/download-url", {"url": "http://x/y", "content": "iso"}),
            "pvesh create /nodes/pve1/storage/local/download-url --url http://x/y --content iso --output-format json",
        ),
    ],
)
def test_api_call_is_translated_to_its_command(call: tuple[str, str, dict[str, Any] | None], command: str) -> None:
    ssh, shell = transport(always("null"))
    ssh.call(*call)
    assert shell.commands == [command]


def test_call_without_a_command_is_refused_by_name() -> None:
    ssh, shell = transport(always())
    with pytest.raises(Refused, match="POST /cluster/firewall") as refused:
        ssh.call("POST", "/cluster/firewall")
    assert (refused.value.status, shell.commands) == (501, [])


def test_node_gets_only_a_few_reads_at_once() -> None:
    running, counts, together = set(), [], threading.Barrier(MAX_PARALLEL_READS, timeout=30)

    def respond(line: str, _typed: bytes) -> CommandResult:
        running.add(line)
        together.wait()
        counts.append(len(running))
        running.remove(line)
        return done("{}")

    ssh, _ = transport(respond)
    paths = [f"/nodes/pve1/qemu/{100 + number}/config" for number in range(MAX_PARALLEL_READS * 10)]
    with ThreadPoolExecutor(len(paths)) as pool:
        list(pool.map(lambda path: ssh.call("GET", path), paths))
    assert max(counts) == MAX_PARALLEL_READS


def test_password_is_typed_and_appears_in_no_command() -> None:
    ssh, shell = transport(always())
    ssh.call("PUT", "/nodes/pve1/qemu/100/config", {"cipassword": "canary"})
    assert (shell.commands, shell.inputs) == (["qm set 100 --cipassword"], [b"canary\ncanary\n"])
    ssh.call("PUT", "/nodes/pve1/qemu/100/config", {"cipassword": "canary", "digest": "d1"})
    assert shell.commands[1:] == ["qm set 100 --digest d1 --cipassword"]


KEYS = "/run/homelab-sshkeys"


def node_with_files(respond: Callable[[str], CommandResult | None]) -> tuple[SshTransport, FileShell]:
    """A node with a file system, on which the commands that `respond` does not handle are run."""
    shell = FileShell(lambda line, _: respond(line))
    return SshTransport("pve1", shell, "root"), shell


def test_create_with_password_and_keys_uses_a_file_that_is_gone_afterwards() -> None:
    seen = []

    def respond(line: str) -> CommandResult | None:
        if line.startswith("qm create"):
            seen.append((shell.files.read(KEYS), shell.files.entry(KEYS).mode))
        return done() if line.startswith("qm") else None

    ssh, shell = node_with_files(respond)
    ssh.call("POST", "/nodes/pve1/qemu", {"vmid": 100, "sshkeys": "ssh-ed25519%20AAAA%0A", "cipassword": "pw"})

    assert seen == [(b"ssh-ed25519 AAAA\n", 0o600)]
    assert [line for line in shell.commands if line.startswith("qm")] == [
        f"qm create 100 --sshkeys {KEYS}",
        "qm set 100 --cipassword",
    ]
    assert shell.files.names("/run") == []


def test_key_file_is_removed_when_the_command_fails(caplog: pytest.LogCaptureFixture) -> None:
    is_cut = False

    def respond(line: str) -> CommandResult | None:
        if line.startswith("rm") and is_cut:
            raise Unreachable("SSH", "gone", "wait")
        return done("", "storage 'x' does not exist\n", 255) if line.startswith("qm") else None

    ssh, shell = node_with_files(respond)
    for is_cut in (False, True):
        with pytest.raises(Refused, match="storage 'x' does not exist"):
            ssh.call("PUT", "/nodes/pve1/qemu/100/config", {"sshkeys": "k", "scsi0": "x:1"})
        assert shell.files.exists(KEYS) == is_cut
    assert f"could not delete {KEYS}" in caplog.text


def test_creation_stays_undecided_if_its_key_file_cannot_be_removed() -> None:
    failures = {"rm": done("", "I/O error\n", 1), "qm": done()}
    ssh, _ = node_with_files(lambda line: failures.get(line.split()[0]))
    with pytest.raises(Undecided, match=r"removal of /run/homelab-sshkeys.*I/O error"):
        ssh.call("POST", "/nodes/pve1/qemu", {"vmid": 100, "sshkeys": "k"})


def recorded(*names: str) -> Iterator[Any]:
    for name in names:
        for line in (RECORDINGS / name).read_text().splitlines():
            case = json.loads(line)
            if case["via"] == "cli" and case["response"]["rc"] != 0:
                yield pytest.param(case["response"], id=case["id"])


@pytest.mark.parametrize(
    "response", [*recorded("cli-qm.jsonl", "cli-pvesh.jsonl", "cli-pvesm.jsonl", "lvm-thin.jsonl")]
)
def test_every_recorded_failure_is_an_answer_with_a_fix(response: dict[str, Any]) -> None:
    ssh, _ = transport(always(response["stdout"], response["stderr"], response["rc"]))
    with pytest.raises(Refused) as refused:
        ssh.call("POST", "/nodes/pve1/qemu", {"vmid": 100})
    missing = re.search(r"onfiguration file .*(does not exist|for VM \d+)", response["stderr"])
    assert isinstance(refused.value, NotThere) == bool(missing)
    assert refused.value.why
    assert refused.value.cure


def test_parameter_errors_are_kept_by_name() -> None:
    stderr = "400 Parameter verification failed.\nvmid: invalid format - no\n\nqm create <vmid> [OPTIONS]\n"
    ssh, _ = transport(always("", stderr, 255))
    with pytest.raises(Refused, match="vmid: invalid format - no") as refused:
        ssh.call("POST", "/nodes/pve1/qemu", {"vmid": 5})
    assert refused.value.status == 400


def test_error_from_another_node_reads_like_a_local_one() -> None:
    message = "Configuration file 'nodes/pve3/qemu-server/999.conf' does not exist"
    ssh, _ = transport(always("", f"proxy handler failed: {message}\n", 2))
    with pytest.raises(NotThere) as refused:
        ssh.call("GET", "/nodes/pve3/qemu/999/config")
    assert refused.value.why == message


def test_unknown_path_is_501_as_over_the_api() -> None:
    ssh, _ = transport(always("", "No 'get' handler defined for '/access/acl'\n", 1))
    with pytest.raises(Refused) as refused:
        ssh.call("GET", "/access/acl")
    assert refused.value.status == 501


def test_resize_that_fails_with_exit_code_0_is_refused_and_its_success_is_not() -> None:
    path, params = "/nodes/pve1/qemu/100/resize", {"disk": "scsi0", "size": "1G"}
    ssh, _ = transport(always("", "shrinking disks is not supported\n"))
    with pytest.raises(Refused, match="shrinking"):
        ssh.call("PUT", path, params)
    ssh, _ = transport(always("Image resized.\n", "perl: warning: Setting locale failed.\n"))
    assert ssh.call("PUT", path, params) is None


def test_locale_warnings_are_ignored() -> None:
    worry = "perl: warning: Setting locale failed.\nperl: warning: check:\n\tLANGUAGE = (unset),\n    are supported\n"
    ssh, _ = transport(always("[]\n", worry))
    assert ssh.call("GET", "/nodes/pve1/qemu") == []
    ssh, _ = transport(always("", worry + "VM is locked (backup)\n", 255))
    with pytest.raises(Refused) as refused:
        ssh.call("POST", "/nodes/pve1/qemu/100/status/start")
    assert refused.value.why == "VM is locked (backup)"


def test_pvesh_task_is_returned_because_its_exit_code_is_meaningless() -> None:
    ssh, _ = transport(always('downloading x\n"UPID:pve1:1:2:3:download:x:root@pam:"\n', "download failed: refused\n"))
    upid = ssh.call("POST", "/nodes/pve1/storage/local/download-url", {"url": "http://x"})
    assert upid == "UPID:pve1:1:2:3:download:x:root@pam:"


@pytest.mark.parametrize(("stdout", "data"), [("", None), ("null\n", None), ("warning: x\n[1]\n", [1])])
def test_json_is_found_in_what_is_printed(stdout: str, data: object) -> None:
    ssh, _ = transport(always(stdout))
    assert ssh.call("GET", "/cluster/nextid") == data


def test_output_that_is_not_json_is_rejected() -> None:
    ssh, _ = transport(always("┌────┐\n"))
    with pytest.raises(Misunderstood):
        ssh.call("GET", "/nodes/pve1/qemu")


def test_machine_without_proxmox_is_named_as_such() -> None:
    ssh, _ = transport(always("", "sh: 1: pvesh: not found\n", 127))
    with pytest.raises(Refused) as refused:
        ssh.call("GET", "/version")
    assert "points to a Proxmox host" in refused.value.cure


def failing(*errors: Exception) -> Respond:
    left = list(errors)

    def respond(_line: str, _typed: bytes) -> CommandResult:
        if left:
            raise left.pop(0)
        return done("[]")

    return respond


CUT = Undecided("SSH", "cut", "look")
SLOW = TimedOut("SSH", "no end", "look")


def test_interrupted_read_is_retried_once() -> None:
    ssh, shell = transport(failing(CUT))
    assert ssh.call("GET", "/nodes/pve1/qemu") == []
    assert len(shell.commands) == 2


@pytest.mark.parametrize("errors", [(CUT, CUT), (SLOW,)])
def test_read_that_does_not_come_through_is_unreachable(errors: tuple[Exception, ...]) -> None:
    ssh, _ = transport(failing(*errors))
    with pytest.raises(Unreachable):
        ssh.call("GET", "/nodes/pve1/qemu")


@pytest.mark.parametrize("error", [CUT, SLOW])
def test_unfinished_write_is_undecided_and_not_repeated(error: Exception) -> None:
    ssh, shell = transport(failing(error))
    with pytest.raises(Undecided):
        ssh.call("POST", "/nodes/pve1/qemu/100/status/start")
    assert len(shell.commands) == 1


def test_write_for_another_node_is_not_sent() -> None:
    ssh, shell = transport(always())
    with pytest.raises(Unreachable, match="must run on pve2"):
        ssh.call("POST", "/nodes/pve2/qemu/100/status/start")
    assert shell.commands == []


def test_machine_with_another_name_is_read_from_but_not_acted_on() -> None:
    ssh, shell = transport(always("[]"), node="pve2")
    assert ssh.call("GET", "/nodes/pve2/qemu") == []
    with pytest.raises(Unreachable, match="is pve1") as wrong:
        ssh.call("POST", "/nodes/pve2/qemu/100/status/start")
    assert "NODE_HOST_n" in wrong.value.cure
    with pytest.raises(Unreachable, match="is pve1"):
        ssh.run(["qm", "unlock", "100"])
    assert len(shell.commands) == 1


def test_text_that_a_login_file_prints_is_not_the_name_of_the_machine() -> None:
    ssh, _ = transport(lambda line, _: done("welcome to\npve1\n" if line.endswith("hostname") else "[]"), user="me")
    with pytest.raises(Unreachable, match="bashrc on that machine prints text"):
        ssh.run(["qm", "unlock", "100"])


def test_other_user_goes_through_sudo() -> None:
    ssh, shell = transport(lambda line, _: done("pve1.lan\n" if line.endswith("hostname") else "[]"), user="admin")
    ssh.call("GET", "/nodes/pve1/qemu")
    ssh.call("GET", "/nodes/pve1/qemu")
    assert shell.commands == ["sudo -n hostname", *["sudo -n pvesh get /nodes/pve1/qemu --output-format json"] * 2]


def test_failed_root_command_gives_no_sudo_hint() -> None:
    ssh = SshTransport("pve1", FakeShell(always("", "hostname: not found\n", 127), name=""), "root")
    with pytest.raises(Unreachable, match="`hostname` failed there: hostname: not found") as refused:
        ssh.run(["qm", "unlock", "100"])
    assert "sudo" not in refused.value.cure


def test_sudo_password_prompt_has_its_own_error() -> None:
    ssh, _ = transport(always("", "sudo: a password is required\n", 1), user="admin")
    with pytest.raises(Unreachable, match="a password is required") as refused:
        ssh.connect()
    assert "NOPASSWD" in refused.value.cure
    assert "SSH_USER=root" in refused.value.cure


IMAGE = "/var/lib/vz/template/iso/x.img"


def storage(failures: Mapping[str, CommandResult | Exception] = MappingProxyType({})) -> tuple[SshTransport, FileShell]:
    """A node with the storage `local`, on which the programs in `failures` fail as given."""

    def respond(line: str) -> CommandResult | None:
        if line.startswith("pvesm path"):
            return done(f"{IMAGE}\n") if "local:" in line else done("", "no storage\n", 255)
        failure = failures.get(line.split()[0])
        if isinstance(failure, Exception):
            raise failure
        return failure

    return node_with_files(respond)


def upload(tmp_path: Path, seen: list[tuple[int, int]] | None = None, storage: str = "local") -> Upload:
    source = tmp_path / "image"
    source.write_bytes(b"image" * 1000)
    digest = hashlib.sha256(source.read_bytes()).hexdigest()
    told = [] if seen is None else seen
    return Upload(source, "pve1", StorageLocation(storage, "iso", "x.img"), digest, lambda *at: told.append(at))


def test_upload_arrives_checked_under_its_name_and_reports_its_progress(tmp_path: Path) -> None:
    seen = list[tuple[int, int]]()
    ssh, shell = storage()
    assert ssh.put_file(upload(tmp_path, seen)) == "local:iso/x.img"
    assert shell.files.names("/var/lib/vz/template/iso") == ["x.img"]
    assert shell.files.read(IMAGE, "ubuntu") == b"image" * 1000
    assert seen[-1] == (5000, 5000)
    assert ssh.put_file(upload(tmp_path)) == "local:iso/x.img"
    assert shell.commands[0] == "pvesm path local:iso/x.img"


def test_upload_that_lost_bytes_leaves_nothing_behind(tmp_path: Path) -> None:
    ssh, shell = storage()
    whole = upload(tmp_path)
    whole.source.write_bytes(whole.source.read_bytes()[1:])
    with pytest.raises(Refused, match="corrupted in transfer"):
        ssh.put_file(whole)
    assert shell.files.names("/var/lib/vz/template/iso") == []


def test_upload_to_a_full_disk_says_what_to_do(tmp_path: Path) -> None:
    ssh, shell = storage()
    shell.files.mounted[0].total_bytes = 4000
    with pytest.raises(Refused, match="No space left") as full:
        ssh.put_file(upload(tmp_path))
    assert "Free up space" in full.value.cure
    assert shell.files.names("/var/lib/vz/template/iso") == []


def test_upload_that_takes_too_long_is_undecided(tmp_path: Path) -> None:
    ssh, _ = storage({"dd": SLOW})
    with pytest.raises(Undecided):
        ssh.put_file(upload(tmp_path))


def test_storage_that_has_no_paths_is_refused(tmp_path: Path) -> None:
    ssh, _ = storage()
    with pytest.raises(Refused, match="no storage"):
        ssh.put_file(upload(tmp_path, storage="nowhere"))


def test_partial_file_of_a_killed_run_is_removed_before_it_is_written_again(tmp_path) -> None:
    ssh, shell = storage()
    shell.files.provide("/var/lib/vz/template/iso/.x.img.0123abcd.part", b"image")
    ssh.put_file(upload(tmp_path))
    assert shell.files.names("/var/lib/vz/template/iso") == ["x.img"]
