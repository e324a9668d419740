"""The owner's computer sees the daily backups on the schedule's host, and says when they are at risk."""

from support.quick_start import DAY


def test_daily_backups_beside_the_only_server_are_pointed_out_and_can_be_restored(quick_start, tmp_path):
    home = quick_start(seed="bare", on="", K3S_ROLE_2="agent", NODE_ENABLED_3="0")
    assert "homelab schedule --on pve2" in home.must("status").text

    installation = home.must("schedule", "--on", "pve1", "--yes")
    home.tick(2 * DAY, every=DAY)

    for run in (installation, home.must("status", "--details")):
        assert run.text.count("would be lost with") == 1, run.text
        assert ["schedule", "--on", "pve2"] in home.hints(run.text)
    assert not any("would be lost" in message.text for message in home.taken())

    home.set(BACKUP_DIR=tmp_path)
    assert "SCHEDULE_BACKUP_DIR" in home.must("backup").text

    home.set(SCHEDULE_BACKUP_DIR="~/missing")
    assert "To create the directory, run on pve1:\n" in home.laptop("schedule").text

    home.set(SCHEDULE_BACKUP_DIR="~/")
    assert "would be lost with" in home.must("schedule").text
    assert "would be lost with" in home.must("status").text

    home.must("schedule", "--off")
    _, yesterday, _ = sorted(path.name for path in home.machines["pve1"].root.rglob("homelab-*.tar.gz"))
    assert yesterday in home.must("backup", "--list").text.partition("Backups only on pve1")[2]
    assert "Copied the backup from pve1" in home.must("restore", "--rollback", yesterday, "--yes").text
