"""A restore and a rollback name whatever they cannot bring back."""

import pytest

from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.saved_home import FIRST, SavedHome

pytestmark = with_sparse_polling

PROVIDERS = "/var/lib/rancher/credentialprovider/bin"


@pytest.fixture
def lab(one_node):
    one_node.reset("self-founded")
    return one_node


def test_restore_lists_what_the_backup_left_out(lab, homelab):
    lab.shell(FIRST, f"mkdir -p {PROVIDERS} /srv/photos; echo cat > /srv/photos/cat")
    triple = "cat /tmp/a /tmp/a /tmp/a > /tmp/b; mv /tmp/b /tmp/a; "
    lab.shell(FIRST, f"echo {'x' * 4000} > /tmp/a; {triple * 7} mv /tmp/a {PROVIDERS}/ecr")  # 8.3 MiB
    home = SavedHome(lab, homelab)
    backup = home("backup")
    lab.fault("burnt-down")

    run = home("restore", "latest", "--yes")

    assert run.exit_code == 0, run.text
    for path in (f"{PROVIDERS}/ecr", "/srv/photos"):
        assert path in backup.out
        assert any("Not restored: " in line and path in line for line in run.text.splitlines()), run.text
