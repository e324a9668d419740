"""An image whose publisher lists only its SHA-512."""

import hashlib

import pytest

from support.scenarios.world import NO_JOIN, ONLY_PVE3, nodes_with_running_vm


@pytest.mark.parametrize(
    ("via", "is_uploaded", "is_intact"),
    [("api", False, True), ("api", True, True), ("ssh", True, True), ("api", False, False)],
)
def test_image_is_used_only_if_it_has_the_listed_sha512(lab, homelab, via, is_uploaded, is_intact):
    name = lab.env["ISO_URL"].rpartition("/")[2]
    image = (lab.folder / "www" / "images" / name).read_bytes() if is_intact else b"another image"
    sums = f"{hashlib.sha512(image).hexdigest()}  {name}\n".encode()

    async def publish(admin):
        admin.site.sources.publish_sums(sums, admin.site.image_key, admin.site.image_built_at)
        admin.site.repairs.append(admin.site.publish_image)

    lab.as_admin(publish)
    if is_uploaded:
        lab.fault("task-fails", kind="download")

    run = homelab("--via", via, **ONLY_PVE3, **NO_JOIN)

    assert nodes_with_running_vm(lab) == (["pve3"] if is_intact else []), run.text
    assert is_intact or "its sha512 is" in run.text
