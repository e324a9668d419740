"""${NAME} in `.env`: what an undefined variable blocks, and the limits of expansion."""

import pytest

from homelab.config import load_message_config
from homelab.config.keys import KEYS
from homelab.errors import ConfigError
from homelab.model.settings import Step
from support.env_files import load_lines


@pytest.mark.parametrize(
    ("lines", "environment", "is_blocked"),
    [
        ("BACKUP_DIR=/mnt/${NAS}", {}, True),
        ("BACKUP_DIR=/mnt/${NAS}\nNAS=late", {}, True),
        ("BASE=/mnt/${NAS}\nBACKUP_DIR=${BASE:-/srv}/k3s", {}, True),
        ("BASE=/mnt/${NAS}\nBACKUP_DIR=${BASE}/k3s", {"BASE": "/srv"}, False),
        ("BACKUP_DIR=/mnt/${NAS}", {"NAS": "nas"}, False),
        ("BACKUP_DIR=/mnt/${NAS}", {"BACKUP_DIR": "/srv"}, False),
        ("BACKUP_DIR=/mnt/${NAS}\nBACKUP_DIR=/srv", {}, False),
        ("BACKUP_DIR=/mnt/${NAS:-}", {}, False),
        ("OTHER=${NAS}", {}, False),
    ],
)
def test_undefined_variable_blocks_only_the_step_that_depends_on_it(tmp_path, lines, environment, is_blocked):
    config = load_lines(tmp_path, lines, **environment)

    blockers = {step: problem.why for step in Step if (problem := config.find_blocker(step))}
    assert blockers == ({Step.BACKUP: "the variable NAS is not defined"} if is_blocked else {})


def test_keys_that_are_not_essential_are_reported_and_leave_the_vm_in_the_run(tmp_path):
    for name in (key.name.replace("_n", "_1") for key in KEYS if not key.is_essential):
        config = load_lines(tmp_path, name + "=x${A}")

        assert list(map(str, config.notices)) == [f"{name} cannot be used: the variable A is not defined"]
        assert (len(config.nodes), config.warnings) == (1, ())


def test_key_of_a_block_blocks_its_vm_and_those_that_inherit_it(tmp_path):
    blocks = "NODE_2=pve\nVM_NAME_2=b\nNODE_3=pve\nVM_NAME_3=c\nNETWORK_IFACES_3=vmbr1\nNODE_4=pve4\nSTORAGE_4=local"

    config = load_lines(tmp_path, blocks + "\nNETWORK_IFACES_1=${BRIDGE}")

    assert [number for number in (1, 2, 3, 4) if config.find_blocker(Step.NEW_OS, number)] == [1, 2]


def test_unknown_window_turns_off_scheduled_renewal(tmp_path):
    assert load_lines(tmp_path, "RENEW_AFTER_DAYS=30\nRENEW_WINDOW=${NIGHT}").policy.renew_after_days is None


def test_notifications_are_not_sent_to_an_incomplete_url(tmp_path):
    config = load_lines(tmp_path, "NOTIFY_URL=https://ntfy.example/homelab-${UNSET_TOPIC}")

    assert load_message_config(config.file).notify_url is None


def test_missing_token_is_explained_by_its_variable(tmp_path):
    with pytest.raises(ConfigError, match="API_TOKEN cannot be used: the variable PVE_TOKEN is not defined"):
        load_lines(tmp_path, "API_TOKEN=${PVE_TOKEN}")


def test_part_of_a_password_is_not_shown_as_a_variable(tmp_path):
    (notice,) = load_lines(tmp_path, "CLOUD_PASSWORD=a${canary}").notices

    assert "canary" not in repr(notice)


@pytest.mark.parametrize(
    ("lines", "why"),
    [
        ("A=x\n" + "A=${A}${A}\n" * 64, "more than 1,000,000 characters"),
        ("A=" + "${" * 9999, "more than 100 variables"),
    ],
    ids=["doubling", "nested"],
)
def test_expansion_beyond_the_limits_is_refused(tmp_path, lines, why):
    with pytest.raises(ConfigError, match=why):
        load_lines(tmp_path, lines)
