"""The roles in the runbook have the privileges that homelab requires."""

import pytest

from homelab.context import privileges
from homelab.context.privileges import VmScope
from support.recipe import FOR_NIGHTLY_BACKUPS, recipe, roles_in

WANTED = VmScope("pve3", 0, "local", "vmdata", ("vmbr0",))


@pytest.mark.parametrize("release", ["8.4", "9.2", "9.3"])
def test_documented_roles_have_exactly_the_required_privileges(release: str) -> None:
    needs = privileges.list_required_privileges(WANTED, *privileges.parse_release(release))
    needs += (privileges.CLOUD_INIT,)  # so that the token outlasts an upgrade
    work = sorted({need.privilege for need in needs} - {"Sys.Audit"} | {FOR_NIGHTLY_BACKUPS})
    assert roles_in(recipe(release)) == {"Homelab": work, "HomelabLook": ["Sys.Audit"]}
