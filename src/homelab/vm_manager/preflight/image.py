"""Checks that the cloud image can be verified and can reach the host. Read-only."""

from homelab.context.privileges import choose_image_storage
from homelab.errors import Failed, NodeFailed, Problem, join_hints, run_hint
from homelab.model.sizes import format_bytes
from homelab.vm_manager.preflight.facts import NodePreflight, is_forbidden
from homelab.vm_manager.preflight.storage import check_image_storage, list_content_commands


def check_source(preflight: NodePreflight) -> Problem | None:
    """Return a warning if the image cannot be verified. Raises Failed if the host has no earlier one either."""
    try:
        preflight.images.check_source()
    except Failed as error:
        return preflight.images.fall_back(preflight.block, error)
    return None


def check_place(preflight: NodePreflight) -> Problem | None:
    """Return a warning if only an earlier image has a place on the host. Raises NodeFailed if none has."""
    if is_storage_hidden(preflight):  # the missing privilege has its own finding
        return None

    check_image_storage(preflight.pve, preflight.block, preflight.storages, list_content_commands(preflight))
    try:
        preflight.images.check_place(preflight.block, preflight.storages)
    except NodeFailed as error:
        return preflight.images.fall_back(preflight.block, error)
    return None


def is_storage_hidden(preflight: NodePreflight) -> bool:
    return preflight.hides_storage(choose_image_storage(preflight.pve, preflight.block, preflight.storages))


def check_image_reachable(preflight: NodePreflight) -> Problem | None:
    """Return a warning if the node cannot download the image.

    If the token may not even test the URL, the image is uploaded without a warning.
    """
    try:
        preflight.pve.check_url(preflight.name, preflight.images.image.url)
    except Failed as error:
        if not is_forbidden(error):
            cure = join_hints(
                "No action is needed, because homelab uploads the image from this machine instead.",
                f"To let {preflight.name} download it directly, check its DNS, route and proxy settings.",
            )
            return Problem(f"{preflight.name}: the host cannot download the image", str(error), cure)
    return None


def check_upload_space(preflight: NodePreflight) -> Problem | None:
    """Return a warning if /var/tmp on the node, where the API stores uploads, has no room for the image."""
    free_bytes = preflight.host.root_free_bytes
    size_bytes = preflight.images.size_bytes()
    if free_bytes is None or free_bytes >= size_bytes or preflight.pve.uses_ssh(preflight.name):
        return None
    return Problem(
        f"{preflight.name}: not enough space on the root file system to upload the image",
        f"the upload needs {format_bytes(size_bytes)} in /var/tmp, but only {format_bytes(free_bytes)} are free",
        run_hint(f"To see what uses the space, run on {preflight.name}:", "du -xh / | sort -h | tail"),
    )
