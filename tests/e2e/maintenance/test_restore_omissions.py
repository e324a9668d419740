"""A restore and a rollback name whatever they cannot bring back, and leave nothing unfinished."""

import pytest

from support.scenarios.interruptions import killed_at_command
from support.scenarios.long_waits import with_sparse_polling
from support.scenarios.releases import PATCH
from support.scenarios.saved_home import FIRST, SavedHome, lines_for_vm, volume_of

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


def test_resumed_rollback_blocks_and_lists_a_volume_that_was_deleted_since_the_backup(lab, homelab):
    home = SavedHome(lab, homelab)
    for pod in ("db-0", "web-0"):
        home.add_volume(FIRST, pod, replaced=0)
    home.save()
    lab.shell(FIRST, f"k3s kubectl delete pod db-0 -n default; rm -rf {volume_of('db-0')}")
    assert "db-0-data" in home.restore("--rollback", "--dry-run").out
    assert volume_of("db-0") not in lab.files(FIRST)
    with killed_at_command("restart --no-block k3s"):
        home.restore("--rollback")

    run = home.restore("--rollback")

    assert (run.exit_code, "db-0-data" in run.out, "web-0" in run.text) == (0, True, False), run.text
    home.let_pods_try_again()
    assert (home.phase("db-0"), home.phase("web-0")) == ("Pending", "Running")
    lab.shell(FIRST, lines_for_vm(run.err)[-1])
    home.let_pods_try_again()
    assert home.phase("db-0") == "Running"


def test_restore_leaves_nothing_of_an_interrupted_upgrade_to_finish(lab, homelab):
    home = SavedHome(lab, homelab)
    with killed_at_command("systemctl restart"):
        home("upgrade", "--yes", "--to", PATCH)
    lab.fault("burnt-down")

    restored = home("restore", "latest", "--yes")
    later = home()

    assert (restored.exit_code, later.exit_code) == (0, 0), restored.text + later.text
    assert "upgrade" not in later.text
