"""The schedule restarts k3s before its certificates expire. tests/screens has the day on which all goes well."""

from bench.common.household import wait_until
from support.scenarios import world
from support.scenarios.interruptions import killed_after

DAY_S = 86_400
DUE_S = 290 * DAY_S
VMS = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
RENEWED = "the k3s certificates were renewed"


def read_starts(lab, names=VMS):
    """Return a value for each VM that changes whenever its k3s starts."""
    return {name: lab.shell(name, "systemctl show -p InvocationID --value k3s k3s-agent") for name in names}


def list_restarted(lab, before):
    return [name for name, start in read_starts(lab, before).items() if start != before[name]]


def skip(home, seconds):
    """Return the scheduled run after this time, and its messages."""
    home.clock.advance(seconds)
    (run,) = home.scheduled_runs()
    return run, home.taken()


def test_renewal_that_is_killed_halfway_is_completed_by_the_next_run(lab, homelab, shared_clock):
    lab.reset("self-founded")
    assert homelab("--cron").exit_code == 0
    before = read_starts(lab)
    shared_clock.advance(DUE_S)
    restarts = []

    def is_second_restart(arrival):
        restarts.extend([arrival] * ("restart --no-block" in arrival.command_line))
        return len(restarts) == 2

    with killed_after(is_second_restart):
        homelab("--cron")
    wait_until(shared_clock, shared_clock.now() + 120)
    halfway = read_starts(lab)
    assert list_restarted(lab, before) == list(VMS[:2])

    run = homelab("--cron")

    assert (run.exit_code, list_restarted(lab, halfway)) == (0, [VMS[2]]), run.text
    assert f"k3s was restarted on {', '.join(VMS)}" in run.text
    assert "kubeconfig" in run.text
    assert (homelab("--cron").text, world.ready_members(lab)) == ("", set(VMS))


def test_agent_that_has_been_off_for_weeks_holds_nothing_back(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    before = read_starts(lab, VMS[:2])
    home.clock.advance(DUE_S - 21 * DAY_S)
    home.kill_host("pve3")
    skip(home, 3600)

    _, messages = skip(home, 21 * DAY_S)

    assert list_restarted(lab, before) == list(VMS[:2])
    assert RENEWED in "".join(message.title + message.text for message in messages)


def test_renewal_stops_at_the_server_on_which_k3s_does_not_start(lab, quick_start):
    home = quick_start()
    home.tick()
    before = read_starts(lab)
    lab.fault("k3s-trouble", kind="memory-cgroup", machine=VMS[1])

    run, (alert,) = skip(home, DUE_S)

    assert (run.exit_code, alert.priority) == (3, "high"), run.text
    assert f"k3s on {VMS[1]} did not return after a restart" in alert.title
    assert "failed to find memory cgroup" in alert.text
    assert "homelab kubeconfig" in alert.text  # the first server has new certificates

    skip(home, 600)  # a later run may yet repair it
    skip(home, 2 * DAY_S)

    logs = "".join(log.read_text() for log in home.machines["pve1"].folder.rglob("*.log"))
    assert f"The k3s certificates on {VMS[2]} are not renewed yet: etcd would lose" in logs
    assert list_restarted(lab, before) == list(VMS[:2])
    assert world.ready_members(lab) == {VMS[0], VMS[2]}


def test_outage_of_two_servers_is_announced_with_the_reason_of_the_one_that_did_not_return(lab, joined_home):
    home = joined_home("pve1", servers=2)
    lab.fault("k3s-trouble", kind="memory-cgroup", machine=VMS[1])

    _, (alert,) = skip(home, DUE_S)

    assert ("The cluster is down" in alert.title, alert.priority) == (True, "high")
    assert f"k3s on {VMS[1]} did not return after a restart" in alert.text
    assert "failed to find memory cgroup" in alert.text


def test_nodes_that_must_be_left_alone_get_one_warning_whose_command_renews_them(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    lab.shell("pve1", f"qm set 100 --tags '{world.vm_on(lab, 'pve1')[1]['config']['tags']};homelab-keep'")
    lab.shell(VMS[1], "echo 'mirrors: [' > /etc/rancher/k3s/registries.yaml")
    lab.shell(VMS[0], f"k3s kubectl cordon {VMS[2]}")
    before = read_starts(lab)

    _, messages = skip(home, 310 * DAY_S)

    assert list_restarted(lab, before) == []
    text = "".join(message.text for message in messages)
    assert (text.count("sudo systemctl restart k3s'"), text.count("sudo systemctl restart k3s-agent'")) == (1, 2), text
    assert "`homelab kubeconfig`" in text

    skip(home, 42 * DAY_S)  # in the last 14 days, only the cordon gives way

    assert list_restarted(lab, before) == [VMS[2]]


def test_one_cordoned_server_holds_the_renewal_back_only_until_the_last_days(lab, quick_start):
    home = quick_start()
    lab.shell(VMS[0], f"k3s kubectl cordon {VMS[2]}")
    before = read_starts(lab)

    skip(home, 345 * DAY_S)
    assert list_restarted(lab, before) == []

    skip(home, 7 * DAY_S)
    assert (list_restarted(lab, before), world.ready_members(lab)) == (list(VMS), set(VMS))


def test_certificates_that_an_added_name_has_given_a_date_of_their_own_are_renewed_too(lab, quick_start):
    lab.reset("self-founded", servers=1)
    home = quick_start(None)
    home.clock.advance(100 * DAY_S)
    lab.shell(VMS[0], "echo 'tls-san: [vpn.example]' >> /etc/rancher/k3s/config.yaml; systemctl restart k3s; sleep 60")
    skip(home, 190 * DAY_S)
    before = read_starts(lab)

    skip(home, 100 * DAY_S)

    assert list_restarted(lab, before) == [VMS[0]]


def test_failing_backups_do_not_prevent_the_renewal_or_make_every_run_read_certificates(lab, quick_start, tmp_path):
    (tmp_path / "file").touch()
    home = quick_start(on=None, BACKUP_DIR=tmp_path / "file/backups")
    before = read_starts(lab)

    run, _ = skip(home, DUE_S)
    assert ("the scheduled backup failed" in run.text, list_restarted(lab, before)) == (True, list(VMS)), run.text

    commands = []
    with lab.listening(lambda arrival: commands.append(arrival.command_line)):
        skip(home, 120)
    assert [line for line in commands if "client-admin.crt" in line] == []


def test_owners_backup_that_replaces_the_daily_one_does_not_prevent_the_renewal(lab, quick_start):
    home = quick_start(on=None)
    before = read_starts(lab)
    home.clock.advance(DUE_S)
    home.must("backup")

    skip(home, 120)

    assert list_restarted(lab, before) == list(VMS)
