"""kubectl keeps working for an owner who runs homelab now and then. tests/screens has the day of the renewal."""

DAY_S = 86_400


def test_status_asks_for_a_kubeconfig_only_until_it_has_the_new_one_and_dry_runs_never(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    home.must("kubeconfig")
    path = home.laptop_home / ".kube/config"

    def run(*words):
        """Return whether the command has read a server's kubeconfig, and whether it has changed the user's."""
        before, commands = path.read_text(), []
        with lab.listening(lambda arrival: commands.append(arrival.command_line)):
            home.must(*words)
        return any("cat /etc/rancher/k3s/k3s.yaml" in line for line in commands), path.read_text() != before

    home.clock.advance(240 * DAY_S)
    assert run("status") == (False, False)

    home.clock.advance(50 * DAY_S)
    assert run("status") == (True, False)  # k3s has not been restarted yet
    home.scheduled_runs()

    assert [run("--dry-run"), run("plan")] == [(False, False)] * 2
    assert run("status", "--json") == (True, True)
    assert run("status") == (False, False)


def test_kubeconfig_command_renews_a_file_that_has_the_cluster_without_removing_its_comments(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    path = home.laptop_home / "merged"
    home.must("kubeconfig", "--output", path)
    renewed = f"# mine\n{path.read_text()}"
    path.write_text(renewed.replace("client-key-data: ", "client-key-data: b2xk"))

    home.must("kubeconfig", "--output", path)

    assert path.read_text() == renewed


def test_new_context_names_the_copy_with_the_comments_and_warns_only_of_a_shared_file(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)

    for mode in (0o600, 0o640):
        path = home.laptop_home / f"work-{mode}"
        path.write_text("# token: for-emergencies\nclusters: []\n")
        path.chmod(mode)

        run = home.laptop("kubeconfig", "--output", path)

        (backup,) = home.laptop_home.rglob(f"{path.name}.*")
        assert (run.exit_code, backup.name in run.text, "for-emergencies" in backup.read_text()) == (0, True, True)
        assert (path.stat().st_mode & 0o777, "chmod 600" in run.text) == (mode, mode == 0o640)
