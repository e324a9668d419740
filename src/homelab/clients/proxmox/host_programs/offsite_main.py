"""The commands of the program for the off-site copy. NAME stands for one repository.

These read a request with the secrets, and print an answer, both in JSON:

    python3 -I -c SOURCE list NAME
    python3 -I -c SOURCE fetch NAME      returns one small file
    python3 -I -c SOURCE verify NAME     checks that the server has all data, without reading it
    python3 -I -c SOURCE claim NAME      makes this installation the only writer, and may create the repository
    python3 -I -c SOURCE provide NAME    stores the program and the settings, and perhaps an order

These run later, from what `provide` has stored:

    python3 -I PROGRAM send NAME
    python3 -I PROGRAM dump NAME FILE
    python3 -I PROGRAM steady COMMAND...
"""

import base64
import json
import os
import subprocess
import sys
import time
from collections.abc import Sequence
from pathlib import Path

from homelab.clients.proxmox.host_programs.check_copies import list_errors
from homelab.clients.proxmox.host_programs.formats import UnreadableArchive
from homelab.clients.proxmox.host_programs.restic import (
    CLAIM,
    LIST_TIMEOUT_S,
    Fields,
    Restic,
    ResticFailed,
    identify_installation,
    name_writer,
    require_restic,
)
from homelab.clients.proxmox.host_programs.send_copies import Sender
from homelab.clients.proxmox.host_programs.steady_stream import rewrite
from homelab.clients.proxmox.host_programs.upload_notes import UploadNotes, replace_file

SHARED_ROOT = Path("/etc/pve/priv")
"""All hosts of the cluster see this folder, and only root may read it."""
WORK_ROOT = Path("/var/lib")
PROGRAM_FILE = "program.py"


def main(verb: str, *arguments: str) -> None:
    os.umask(0o077)
    try:
        if verb == "steady":
            print_steady(arguments)
        elif verb == "send":
            send(*arguments)
        elif verb == "dump":
            dump(*arguments)
        else:
            fields = answer(verb, arguments[0], json.load(sys.stdin))
            sys.stdout.write(f"\n{json.dumps(fields)}\n")  # root's login shell may have printed a greeting
    except (ResticFailed, UnreadableArchive, OSError) as error:
        sys.exit(str(error))


def answer(verb: str, name: str, request: Fields) -> Fields:
    if verb == "provide":
        provide(name, request)
        return {}

    try:
        restic = Restic(request["settings"], WORK_ROOT / name)
        require_restic(may_install=request["may_install"])
        if verb == "fetch":
            return {"content": base64.b64encode(restic.dump(request["id"], request["name"])).decode()}
        if verb == "verify":
            return {"is_whole": not list_errors(restic, "--no-lock")}
        if verb == "claim":
            claim(restic, request)
        damaged = UploadNotes(restic.work_dir).fields["damaged"]
        return {"copies": restic.list_copies(), "damaged": damaged, "installation": identify_installation()}
    except ResticFailed as failure:
        return {"failure": str(failure), "kind": failure.kind}


def provide(name: str, request: Fields) -> None:
    """Proxmox copies each write to all hosts, and refuses it without a quorum, so only changed files are written."""
    for file_name, text in ((PROGRAM_FILE, request["program"]), ("settings.json", json.dumps(request["settings"]))):
        path = SHARED_ROOT / name / file_name
        if not path.exists() or path.read_text() != text:
            replace_file(path, text)
    if "order" in request:
        replace_file(WORK_ROOT / name / "order.json", json.dumps(request["order"]))


def claim(restic: Restic, request: Fields) -> None:
    if request["is_new"]:
        restic.run("init", timeout_s=LIST_TIMEOUT_S)
    earlier = (copy["saved_at"] for copy in restic.list_copies() if copy["name"] == CLAIM)
    saved_at = max(time.time(), max(earlier, default=0) + 1)  # the other installation's clock may be ahead

    restic.run("unlock")
    file = {"name": CLAIM, "saved_at": saved_at, "label": request["label"], "content": request["content"]}
    restic.upload(name_writer(request["cluster"]), file, command=())

    notes = UploadNotes(restic.work_dir)
    notes.note_listing(restic.list_copies())
    notes.note_success()


def send(name: str) -> None:
    order = json.loads((WORK_ROOT / name / "order.json").read_text())
    filter_command = [sys.executable, "-I", str(SHARED_ROOT / name / PROGRAM_FILE), "steady"]
    Sender(open_provided(name), order, filter_command).run()


def dump(name: str, file_name: str) -> None:
    require_restic(may_install=True)
    restic = open_provided(name)
    copy_ids = [copy["id"] for copy in restic.list_copies() if copy["name"] == file_name]
    if not copy_ids:
        raise ResticFailed(f"the repository has no {file_name}")
    restic.dump(copy_ids[-1], file_name, is_passed_on=True)


def open_provided(name: str) -> Restic:
    return Restic(json.loads((SHARED_ROOT / name / "settings.json").read_text()), WORK_ROOT / name)


def print_steady(command: Sequence[str]) -> None:
    """Print the steady stream of the archive that this command prints. Raises UnreadableArchive."""
    with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE) as source:
        assert source.stdout is not None
        sys.stdout.buffer.writelines(rewrite(source.stdout))
    if source.returncode:
        raise UnreadableArchive(f"{command[0]} has ended with exit code {source.returncode}")


if __name__ == "__main__":
    main(*sys.argv[1:])
