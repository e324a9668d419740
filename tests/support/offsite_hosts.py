"""Two hosts with one interface: this machine with real restic, and an emulated one with the model of that."""

import ctypes
import io
import json
import os
import random
import shutil
import signal
import subprocess
import sys
from contextlib import redirect_stdout, suppress
from dataclasses import replace
from unittest import mock

from homelab.clients.proxmox.host_programs import offsite_main, restic
from homelab.clients.proxmox.offsite_repository import Repository, Upload, format_download
from homelab.clients.ssh.shell import CommandResult
from homelab.model.settings import OffsiteConfig, Secret
from pvelab.proxmox.commands import offsite as model
from support import restic_servers
from support.restic_servers import BUCKET, SECRET, SMALL_BYTES, USER
from support.vma_streams import CLUSTER_BYTES, Cluster, format_stream

PASSPHRASE = "k7qm 'two words' $HOME"
CLUSTER = "71c8ea12"
FIRST_NIGHT = 1_700_000_000
DAY_S = 86_400
SET_CHILD_SUBREAPER = 36


class Host:
    """What both hosts do alike."""

    def open(self, **changes):
        return replace(self.repository, settings=self.repository.settings._replace(**changes))

    def claim(self, *, is_new=True):
        self.repository.claim(CLUSTER, private_key="private", public_key="public", is_new=is_new)

    def send(self, *uploads, expired=()):
        """Let the unit do this, and return what it has noted."""
        self.repository.start_upload(CLUSTER, uploads, expired)
        self.finish()
        return self.repository.read_state()

    def list_names(self):
        return [copy.name for copy in self.repository.read_contents().copies if copy.name != "homelab-claim"]

    def download(self, name):
        """Return the result of the command that prints this file, and what it has printed."""
        printed = bytearray()
        command = format_download(self.repository.settings, name)
        return self.repository.root.stream(command, printed.extend, timeout_s=600), bytes(printed)

    @staticmethod
    def describe(night, command):
        return Upload(f"night-{night}.vma", FIRST_NIGHT + night * DAY_S, command, label="dm0=", is_archive=True)


def make_settings(address):
    return OffsiteConfig(address, Secret(PASSPHRASE), Secret(f"{USER}:{SECRET}"))


class RealHost(Host):
    """It is its own SSH connection. The program runs in this process, unless the test is going to kill it."""

    where = "this machine"

    def __init__(self, kind, proxy, folder, patch):
        self.proxy, self.folder = proxy, folder
        self.stored = folder / "server" / BUCKET / "home"
        self.paths = {"/etc/pve/priv": folder / "priv", "/var/lib": folder / "lib"}
        for path in self.paths.values():
            path.mkdir()
        self.reinstall()
        patch.setattr(offsite_main, "SHARED_ROOT", folder / "priv")
        patch.setattr(offsite_main, "WORK_ROOT", folder / "lib")
        patch.setattr(restic, "PROXMOX_CA", folder / "ca.pem")
        patch.setattr(restic, "OPEN_TIMEOUT_S", 120)  # this machine may be busy

        address = f"{kind}:http://127.0.0.1:{proxy.server_port}/{BUCKET}/home"
        self.repository = Repository(make_settings(address), "pve1", self, may_install=False)
        self.commands = []
        self.is_killable = False
        self.unit = None

    def claim(self, *, is_new=True):
        super().claim(is_new=is_new)
        if is_new:
            restic_servers.cheapen_key(self.stored, PASSPHRASE)

    def make_archive(self, night, *, size_mib=8, is_cut=False):
        """Return the upload of a disk of photos. Each night changes one more cluster, and mixes them anew."""
        jitter = random.Random(night)
        numbers = sorted(range(size_mib * 16), key=lambda number: number + jitter.random() * 8)
        seeds = {number: f"{number} {number < night}" for number in numbers}
        clusters = (Cluster(1, number, random.Random(seed).randbytes(CLUSTER_BYTES)) for number, seed in seeds.items())
        stream = b"".join(format_stream(clusters, night=night, sizes={"scsi0": size_mib << 20}))
        path = self.folder / f"night-{night}"
        path.write_bytes(stream[: len(stream) // 2] if is_cut else stream)
        return self.describe(night, ["cat", str(path)])

    def finish(self):
        """The unit has ended before `systemd-run` has."""

    def kill_unit(self):
        """Reap all of its processes, as systemd does. To restic, the lock of a zombie is not stale."""
        prctl = ctypes.CDLL(None).prctl
        prctl(SET_CHILD_SUBREAPER, 1)
        os.killpg(self.unit.pid, signal.SIGKILL)
        self.unit.wait()
        with suppress(ChildProcessError):
            while True:
                os.waitpid(-self.unit.pid, 0)
        prctl(SET_CHILD_SUBREAPER, 0)
        self.unit, self.is_killable = None, False

    def list_packs(self):
        return sorted(path for path in (self.stored / "data").glob("*/*") if path.stat().st_size > SMALL_BYTES)

    def damage(self):
        """Damage every pack of data, and make the next check due, with a part that has one of them."""
        for pack in self.list_packs():
            with pack.open("r+b") as file:
                for offset in range(1000, pack.stat().st_size - 100_000, 200_000):
                    file.seek(offset)
                    file.write(b"rot")
        self.make_check_due(part=int(self.list_packs()[0].name[:2], 16) % 50 + 1)

    def make_check_due(self, part=1):
        (path,) = (self.folder / "lib").glob("*/state.json")
        path.write_text(json.dumps(json.loads(path.read_text()) | {"checked_at": 0, "checked_part": part - 1}))

    def set_full(self, is_full):
        self.proxy.is_full = is_full

    def set_append_only(self):
        self.proxy.refuse = lambda method, path: 403 if method == "DELETE" and "/locks/" not in path else None

    def delete_repository(self):
        shutil.rmtree(self.stored)

    def reinstall(self):
        (self.folder / "ca.pem").write_bytes(os.urandom(16))

    def run(self, command, *, stdin=None, **_options):
        printed = bytearray()
        result = self.stream(command, printed.extend, stdin=stdin)
        return CommandResult(result.exit_code, printed.decode(), result.stderr)

    def stream(self, command, on_stdout, *, stdin=None, **_options):
        self.commands.append(command)
        match command:
            case ["systemctl", "is-active", _]:
                on_stdout(b"active\n" if self.unit else b"inactive\n")
                return CommandResult(0 if self.unit else 4, "", "")
            case ["systemctl", "stop", _]:
                return CommandResult(5, "", "")
            case ["systemd-run", *_, "python3", "-I", program, "send", name] if self.is_killable:
                self.unit = subprocess.Popen(self._format_own_process(program, "send", name), start_new_session=True)
                return CommandResult(0, "", "")
            case ["systemd-run", *_, "python3", "-I", _, "send", name]:
                return self._run_program(["send", name], b"", on_stdout)
            case ["python3", "-I", "-c", _, *words] | ["python3", "-I", _, *words]:
                return self._run_program(words, stdin or b"", on_stdout)
        ended = subprocess.run(list(map(self._localize, command)), capture_output=True, check=False)
        on_stdout(ended.stdout)
        return CommandResult(ended.returncode, "", ended.stderr.decode())

    def _run_program(self, words, stdin, on_stdout):
        """restic writes a download to the descriptor that it inherits."""
        text, why = io.StringIO(), ""
        saved = os.dup(1)
        with (self.folder / "output").open("w+b") as output, mock.patch("sys.stdin", io.BytesIO(stdin)):
            os.dup2(output.fileno(), 1)
            try:
                with redirect_stdout(text):
                    offsite_main.main(*words)
            except SystemExit as ended:
                why = str(ended)
            finally:
                os.dup2(saved, 1)
                os.close(saved)
            output.seek(0)
            on_stdout(output.read() + text.getvalue().encode())
        return CommandResult(1 if why else 0, "", why)

    def _format_own_process(self, program, *words):
        copy = shutil.copy(self._localize(program), self.folder / "killable.py")
        copy.write_text(self._localize(copy.read_text().replace("/etc/pve/pve-root-ca.pem", f"{self.folder}/ca.pem")))
        return [sys.executable, "-I", copy, *words]

    def _localize(self, text):
        for original, own in self.paths.items():
            text = text.replace(original, str(own))
        return text


class EmulatedHost(Host):
    ADDRESS = "s3:https://s3.example.org/home"

    def __init__(self, lab, context, clock):
        self.lab, self.clock = lab, clock
        self.repository = Repository(make_settings(self.ADDRESS), "pve1", context.pve.root("pve1"))
        (self.vmid,) = (row.vmid for row in context.pve.listed_vms if row.node == "pve1")

    def make_archive(self, night, *, is_cut=False):
        self.lab.shell("pve1", f"vzdump {self.vmid} --storage local --compress zstd --prune-backups keep-all=1")
        name = max(name for name in self.lab.shell("pve1", "ls /var/lib/vz/dump").split() if name.endswith(".zst"))
        path = f"/var/lib/vz/dump/{name}"
        self.lab.look(lambda state: setattr(state.nodes["pve1"].files.content(path), "is_damaged", is_cut))
        return self.describe(night, ["zstd", "-dc", path])

    def finish(self):
        self.clock.advance(DAY_S // 2)

    def damage(self):
        def damage(state):
            repository = state.repositories[self.ADDRESS]
            repository.broken = {copy["id"] for copy in repository.copies if copy["name"].endswith(".vma")}

        self.lab.look(damage)
        self.make_check_due()

    def make_check_due(self):
        name = format_download(self.repository.settings, "")[-2]
        self.lab.look(lambda state: model.note(state.nodes["pve1"], name, checked_at=0, checked_part=0))

    def set_full(self, is_full):
        self.lab.look(lambda state: setattr(state.repositories[self.ADDRESS], "is_full", is_full))

    def set_append_only(self):
        self.lab.look(lambda state: setattr(state.repositories[self.ADDRESS], "is_append_only", True))

    def delete_repository(self):
        self.lab.look(lambda state: state.repositories.pop(self.ADDRESS))

    def reinstall(self):
        self.lab.look(lambda state: state.pve.provide("/pve-root-ca.pem", os.urandom(16), mode=0o640))
