"""What the host path of a pod is on a VM's disk."""

from homelab.guest.storage.path_inspection import PathKind, inspect_paths
from support.fake_shell import FileShell


def test_loop_of_links_ends_the_search_and_is_not_taken_for_a_missing_directory():
    shell = FileShell()
    shell.run(["mkdir", "-p", "/srv"])
    shell.run(["ln", "-s", "/srv/b", "/srv/a"])
    shell.run(["ln", "-s", "/srv/a", "/srv/b"])

    assert inspect_paths(shell, ["/srv/a", "/srv/c"]) == {"/srv/a": PathKind.BEHIND_LINK, "/srv/c": PathKind.MISSING}
