"""The cloud image is identified by its checksum, transferred once and never used when incomplete."""

from __future__ import annotations

import fcntl
from collections.abc import Callable
from typing import Any

import pytest
import requests

from pvelab.lab import Lab
from support.scenarios.harness import Homelab, over_api_and_ssh
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.planting import ONLY_PVE2, unknown_host_key
from support.scenarios.world import NAME, NO_JOIN, ONLY_PVE3, nodes_with_running_vm, work_on

ONE_VM = {**ONLY_PVE3, **NO_JOIN}
TWO_VMS = {"NODE_ENABLED_1": "0", **NO_JOIN}
SUMS = "/images/SHA256SUMS"
HALF = [
    ".fd572cc57749-noble-server-cloudimg-amd64.img.part",
    ".fd572cc57749-noble-server-cloudimg-amd64.img.version",
]
"""An interrupted download, which the next run can resume."""
CONTENT = "iso,vztmpl,backup"
"""What `local` takes after an installer before version 9: root can import an image from there, the API cannot."""


def image_requests(lab: Lab) -> list[str]:
    """Count the requests for the whole image, from homelab or from a node."""
    asked = [one for one in lab.requests if one.via == "http" and one.what.endswith(".img") and one.method == "GET"]
    return [one.what for one in asked if one.status == 200]


def no_node_downloads(lab: Lab) -> None:
    """Make the mirror unreachable from the nodes."""
    lab.fault("task-fails", kind="download")


def image_files(lab: Lab) -> dict[str, set[str]]:
    """Return each node's complete and partial image files."""
    files: dict[str, dict[str, str]] = lab.snapshot()["files"]
    return {node: {path for path in found if "/snippets/" not in path} for node, found in files.items()}


def cached(homelab: Homelab) -> list[str]:
    """Return the files in the local download cache."""
    folder = homelab.home / ".cache" / "homelab"
    return sorted(path.name for path in folder.iterdir()) if folder.exists() else []


def delete_vm(lab: Lab, vmid: int = 100, node: str = "pve3") -> None:
    lab.shell(node, f"qm stop {vmid} && qm destroy {vmid}")


# --- once --------------------------------------------------------------------------------------------------------


@over_api_and_ssh
def test_existing_image_is_not_transferred_again_unless_damaged(lab: Lab, homelab: Homelab, via: str) -> None:
    homelab("--via", via, **ONE_VM)
    delete_vm(lab)
    before, asked = lab.snapshot()["files"], len(image_requests(lab))
    assert asked == 1

    run = homelab("--via", via, **ONE_VM)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert len(image_requests(lab)) == asked
    assert lab.snapshot()["files"] == before
    assert "downloading the image" not in run.steps

    delete_vm(lab)
    (path,) = image_files(lab)["pve3"]
    lab.shell("pve3", f"echo 'half an image' > {path}")
    repaired = homelab("--via", via, **ONE_VM)

    assert repaired.exit_code == 0, repaired.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert lab.snapshot()["files"] == before


def test_shared_storage_is_filled_once(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve1", f"pvesm add nfs nas --server 192.0.2.9 --export /images --content {CONTENT},import")
    everywhere = {f"ISO_STORAGE_{n}": "nas" for n in (1, 2, 3)}

    run = homelab("--via", via, **TWO_VMS, **everywhere)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve2", "pve3"]
    assert len(image_requests(lab)) == 1
    assert run.steps.count("downloading the image") == 1


def test_image_is_downloaded_once_and_copied_to_each_local_storage(lab: Lab, homelab: Homelab) -> None:
    no_node_downloads(lab)

    run = homelab("--via", "ssh", **TWO_VMS)

    assert run.exit_code == 0, run.text
    assert len(image_requests(lab)) == 1
    assert {node: len(paths) for node, paths in image_files(lab).items()} == {"pve1": 0, "pve2": 1, "pve3": 1}


# --- known by its checksum ---------------------------------------------------------------------------------------


def without_sums(lab: Lab) -> None:
    lab.publish(SUMS, None)


def sums_of_others(lab: Lab) -> None:
    lab.fault("sums-broken", how="unlisted")


def checksum(lab: Lab) -> str:
    return requests.get(lab.env["ISO_URL"].rpartition("/images")[0] + SUMS, timeout=5).text.split()[0]


def test_configured_checksum_needs_no_checksum_list(lab: Lab, homelab: Homelab, via: str) -> None:
    wanted = checksum(lab)
    without_sums(lab)

    run = homelab("--via", via, IMAGE_SHA256=wanted, **ONE_VM)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    (path,) = image_files(lab)["pve3"]
    assert wanted[:12] in path


@pytest.mark.parametrize(
    ("breaks", "said"),
    [
        (without_sums, "/images/SHA256SUMS: the server answered 404"),
        (sums_of_others, "cannot find a checksum for noble-server-cloudimg-amd64.img: it is not listed in"),
    ],
)
def test_unverified_image_is_used_only_when_allowed(
    lab: Lab, homelab: Homelab, via: str, breaks: Callable[[Lab], None], said: str
) -> None:
    breaks(lab)

    refused = homelab("--via", via, K3S_EXISTING_NODE_IP=None)

    assert refused.exit_code == 1, refused.text
    assert said in refused.err
    assert "IMAGE_SHA256" in refused.err
    assert "IMAGE_UNVERIFIED=1" in refused.err
    assert work_on(lab) == []
    assert image_requests(lab) == []

    allowed = homelab("--via", via, IMAGE_UNVERIFIED="1", **ONE_VM)
    assert allowed.exit_code == 0, allowed.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert len(image_requests(lab)) == 1


@pytest.mark.parametrize(
    ("how", "settings", "said", "cure"),
    [
        ("", {"IMAGE_SHA256": "0" * 64}, f"expected {'0' * 64}", "IMAGE_SHA256"),
        ("wrong-checksum", {}, "its sha256 is ", "ISO_URL"),
        ("truncated", {}, "cut off after ", "ISO_URL"),
        ("missing", {}, "the server answered 404", "ISO_URL"),
        ("web-page", {}, "the server sent a web page instead of the file", "ISO_URL"),
        ("installer", {}, "as the VM image: it is an installer or another CD", "ISO_URL"),
    ],
    ids=["wrong-setting", "wrong-checksum", "truncated", "missing", "web-page", "installer"],
)
def test_corrupt_image_is_not_stored_anywhere(
    lab: Lab, homelab: Homelab, via: str, how: str, settings: dict[str, str], said: str, cure: str
) -> None:
    if how:
        lab.fault("image-broken", how=how)
    before = lab.snapshot()

    run = homelab("--via", via, K3S_EXISTING_NODE_IP=None, **settings)

    assert run.exit_code == 1, run.text
    assert said in run.err
    assert cure in run.err
    assert lab.snapshot() == before
    assert cached(homelab) == (HALF if how == "truncated" else [])
    assert [lab.shell(node, "ls /var/tmp /tmp") for node in before["files"]] == 3 * ["/tmp:\n\n/var/tmp:\n"]


def test_retries_of_a_broken_source_are_shared_between_nodes(lab: Lab, homelab: Homelab) -> None:
    lab.fault("image-broken", how="truncated")

    run = homelab("--via", "ssh", K3S_EXISTING_NODE_IP=None)

    assert run.exit_code == 1
    parts = [one for one in lab.requests if one.what.endswith(".img") and one.status == 206]
    assert (len(image_requests(lab)), len(parts)) == (3 + 1, 1 + 3), "each node once; here a look, and four tries"


# --- where it goes and how ---------------------------------------------------------------------------------------


@over_api_and_ssh
def test_image_is_uploaded_if_the_node_cannot_download_it(lab: Lab, homelab: Homelab, via: str) -> None:
    no_node_downloads(lab)

    run = homelab("--via", via, **ONE_VM)

    assert run.exit_code == 0, run.text
    content = "import" if via == "api" else "iso"
    assert f"pve3: image uploaded to local:{content}/noble-server-cloudimg-amd64-" in run.steps
    assert nodes_with_running_vm(lab) == ["pve3"]


@over_api_and_ssh
def test_a_node_that_gets_no_answer_from_the_mirror_does_not_wait_for_one(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.fault("on", do="error", command="pvesh get /nodes/pve3/query-url-metadata", status=1, text="500 read timeout")

    run = homelab("--via", "auto" if via == "api" else via, **ONE_VM)

    assert run.exit_code == 0, run.text
    assert "pve3: image uploaded to " in run.steps
    assert [one for one in lab.writes if "download-url" in one.what] == []


UPLOAD = "/nodes/*/storage/*/upload"


def test_image_is_copied_over_ssh_if_the_upload_is_refused_too(lab: Lab, homelab: Homelab) -> None:
    no_node_downloads(lab)
    lab.fault("on", do="error", method="POST", path=UPLOAD, status=500, text="no space left in /var/tmp")

    run = homelab("--via", "api", **ONE_VM)

    assert run.exit_code == 0, run.text
    assert "pve3: image uploaded to local:import/noble-server-cloudimg-amd64-" in run.steps
    assert nodes_with_running_vm(lab) == ["pve3"]


@pytest.mark.parametrize(
    ("do", "said"), [("error", "no space left in /var/tmp"), ("reset", "the connection was interrupted")]
)
def test_upload_error_is_reported_when_every_transfer_method_fails(
    lab: Lab, homelab: Homelab, do: str, said: str
) -> None:
    no_node_downloads(lab)
    lab.fault("ssh-refused")
    lab.fault("on", do=do, method="POST", path=UPLOAD, text="no space left in /var/tmp", status=500)

    run = homelab("--via", "api", **ONE_VM)

    assert run.exit_code == 1, run.text
    assert said in run.err


@with_sparse_polling
def test_hanging_download_on_a_node_is_not_started_twice(lab: Lab, homelab: Homelab) -> None:
    lab.fault("slow-tasks", kind="download", seconds=9000)

    run = homelab("--via", "api", **ONE_VM)

    assert run.exit_code == 1, run.text
    assert "task download of noble-server-cloudimg-amd64-" in run.err
    assert "The task may still be running" in run.err
    assert image_requests(lab) == []


def test_storage_for_the_image_is_as_configured(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve3", f"mkdir -p /srv/images && pvesm add dir images --path /srv/images --content {CONTENT},import")

    run = homelab("--via", via, ISO_STORAGE_3="images", **ONE_VM)

    assert run.exit_code == 0, run.text
    (path,) = image_files(lab)["pve3"]
    assert path.startswith("/srv/images/")


def no_image_content(lab: Lab) -> None:
    lab.shell("pve3", "pvesm set local --content snippets,images")


def nothing(_lab: Lab) -> None:
    """Leave the storages alone, because the problem is in the settings."""


@pytest.mark.parametrize(
    ("breaks", "settings", "there", "cure"),
    [
        (
            no_image_content,
            {},
            "no storage allows the content type import",
            "pvesm set local --content images,import,snippets",
        ),
        (
            nothing,
            {"ISO_STORAGE_3": "tank"},
            "ISO_STORAGE_3=tank does not",
            "Set ISO_STORAGE_3 to a storage of type dir",
        ),
    ],
)
def test_fix_is_shown_if_no_storage_accepts_images(
    lab: Lab, homelab: Homelab, via: str, breaks: Callable[[Lab], None], settings: dict[str, Any], there: str, cure: str
) -> None:
    breaks(lab)

    run = homelab("--via", via, **ONE_VM, **settings)

    assert run.exit_code == 1, run.text
    assert f"pve3: no storage can hold the image: {there}" in run.err
    assert f"  {cure}" in run.err
    assert work_on(lab) == []


def test_without_import_content_root_imports_the_image_by_its_path(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.shell("pve1", f"pvesm set local --content {CONTENT}")

    run = homelab("--via", via, **ONE_VM)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]


def no_login(lab: Lab) -> None:
    """Remove this machine's key from root on pve2."""
    lab.fault("no-login", node="pve2")


@pytest.mark.parametrize(
    ("breaks", "why", "cure"),
    [
        (unknown_host_key, "is not in known_hosts", "lab.env trust "),
        (no_login, "authentication failed", "ssh-copy-id -i "),
    ],
)
def test_error_says_that_the_image_needs_ssh(
    lab: Lab, homelab: Homelab, breaks: Callable[[Lab], None], why: str, cure: str
) -> None:
    lab.shell("pve1", f"pvesm set local --content {CONTENT}")
    breaks(lab)

    for command in ([], ["plan"], ["status"], ["doctor"]):
        run = homelab(*command, **ONLY_PVE2, **NO_JOIN)

        said = " ".join(run.text.split())
        assert run.exit_code != 0
        assert "cannot import the image without SSH: SSH to " in said
        assert why in said
        first, _, other = said.partition(why)[2].partition("To import it without SSH, run on any Proxmox host:")
        assert cure in first
        assert other.strip().startswith("pvesm set local --content backup,import,iso,vztmpl")
        assert "no storage can hold the image" not in said
    assert image_requests(lab) == []
    assert work_on(lab) == []


def test_once_the_host_key_is_trusted_the_image_is_imported_with_the_storages_unchanged(
    lab: Lab, homelab: Homelab
) -> None:
    lab.shell("pve1", f"pvesm set local --content {CONTENT}")
    unknown_host_key(lab)
    refused = homelab(**ONLY_PVE2)
    assert refused.err.count("is not in known_hosts") == 1, refused.err

    assert homelab.at_terminal("y\n", "trust", **ONLY_PVE2).exit_code == 0

    run = homelab(**ONLY_PVE2)
    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve2"]


def test_api_only_run_creates_the_vm_and_reports_the_skipped_steps(lab: Lab, homelab: Homelab) -> None:
    lab.fault("ssh-refused")

    run = homelab("--via", "api", **ONE_VM)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert f"cannot install packages in VM {NAME} (vmid=100): cannot determine its address: the VM uses" in run.err

    delete_vm(lab)
    again = homelab("--via", "api", **ONE_VM)
    assert again.exit_code == 0, again.text
    assert len(image_requests(lab)) == 1


def test_partial_image_held_by_a_stalled_process_does_not_block_the_run(lab: Lab, homelab: Homelab) -> None:
    no_node_downloads(lab)
    folder = homelab.home / ".cache" / "homelab"
    folder.mkdir(parents=True)
    with (folder / HALF[0]).open("wb") as held:
        fcntl.flock(held, fcntl.LOCK_EX)

        run = homelab(**ONE_VM)

    assert run.exit_code == 0, run.text
    assert nodes_with_running_vm(lab) == ["pve3"]
    assert "waiting for another process that is downloading the same file" in run.steps
    assert "the other process has stalled, starting a separate download" in run.steps
