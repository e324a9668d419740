"""K3S_REGISTRIES_FILE: at creation, as a later change, beside the user's own file, and in rebuilds and restores."""

from __future__ import annotations

import json

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.saved_home import SavedHome
from support.scenarios.world import all_ready, power_off

VMS = FIRST, SECOND, THIRD = ("k3s-vm-pve1", "k3s-vm-pve2", "k3s-vm-pve3")
K3S = "/etc/rancher/k3s"
IN_VM = f"{K3S}/registries.yaml"
PASSWORD = "looks/like.a-path"
TEXT = f"mirrors:\n  docker.io:\n    endpoint: [https://nas]\nconfigs:\n  nas:\n    auth:\n      password: {PASSWORD}\n"
EDITED = TEXT.replace("docker.io", "ghcr.io")
BROKEN = TEXT.replace("      password: ", "      password:")


def save(homelab: Homelab, text: str) -> dict[str, str]:
    (homelab.home / "registries.yaml").write_text(text)
    return {"K3S_REGISTRIES_FILE": "~/registries.yaml"}


def installed(lab: Lab) -> list[str]:
    """Return the mode and the text of the file in each VM."""
    return [lab.shell(name, f"stat -c %a {IN_VM} 2>/dev/null && cat {IN_VM} || true") for name in VMS]


def k3s_starts(lab: Lab) -> list[str]:
    show = "systemctl show -p InvocationID --value"
    return [lab.shell(name, f"{show} k3s; {show} k3s-agent") for name in VMS]


def planned(homelab: Homelab, **keys: str) -> list[dict[str, object]]:
    return [change for node in json.loads(homelab("plan", "--json", **keys).out)["nodes"] for change in node["changes"]]


def test_new_cluster_gets_the_file_and_an_edit_but_nothing_shows_the_password(lab: Lab, homelab: Homelab) -> None:
    lab.reset("bare")
    refused = homelab("create-cluster", **save(homelab, BROKEN))
    assert (refused.exit_code != 0, "in line 7" in refused.text, lab.writes) == (True, True, [])
    keys = save(homelab, TEXT) | {"K3S_ROLE_2": "agent", "K3S_ROLE_3": "agent"}

    created = homelab("create-cluster", "--verbose", **keys)

    keys["K3S_EXISTING_NODE_IP"] = lab.shell(FIRST, "hostname -I").split()[0]
    assert installed(lab) == [f"600\n{TEXT}"] * 3, created.text
    assert planned(homelab, **keys) == []
    save(homelab, EDITED)
    unconfirmed = [homelab("plan", **keys), homelab("--cron", **keys)]
    assert all("registries.yaml" in run.text and "ghcr.io" not in run.text for run in unconfirmed)
    assert "restart k3s  registries" in unconfirmed[0].out
    assert installed(lab) == [f"600\n{TEXT}"] * 3

    edited = homelab("--yes", "--verbose", K3S_AGENT_ARGS="--debug", **keys)

    assert edited.exit_code == 0, edited.text
    assert installed(lab) == [f"600\n{EDITED}"] * 3
    assert sum("restart --no-block" in one.what for one in lab.requests) == 2 * len(VMS)
    assert planned(homelab, K3S_AGENT_ARGS="--debug", **keys) == []
    allowed = ("registries.yaml", ".tar.gz")
    stored = [path for path in homelab.home.rglob("*") if path.is_file() and not path.name.endswith(allowed)]
    assert [path for path in stored if PASSWORD.encode() in path.read_bytes()] == []
    assert PASSWORD not in repr([refused, created, *unconfirmed, edited, [one.what for one in lab.requests]])


def test_broken_file_fails_a_manual_run_without_a_change_but_not_a_repair(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    assert homelab("--yes", **save(homelab, TEXT)).exit_code == 0
    keys = save(homelab, BROKEN)
    starts = k3s_starts(lab)

    run = homelab("--yes", K3S_AGENT_ARGS="--debug", **keys)

    assert run.exit_code != 0
    assert "in line 7" in run.text
    assert PASSWORD not in run.text
    assert "in line 7" in homelab("rebuild", THIRD, "--yes", **keys).text
    assert k3s_starts(lab) == starts
    power_off(lab, "pve3")

    scheduled = homelab("--cron", **keys)

    assert scheduled.exit_code == 0, scheduled.text
    assert all_ready(lab)
    assert installed(lab) == [f"600\n{TEXT}"] * 3


def test_yes_does_not_revert_what_another_computer_has_applied(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    assert homelab("--yes", K3S_AGENT_ARGS="--debug").exit_code == 0
    laptop = {"XDG_STATE_HOME": str(homelab.home / "laptop")}
    settings = lab.write_env(
        homelab.home / "laptop.env", K3S_AGENT_ARGS="--kubelet-arg max-pods=200", **save(homelab, TEXT)
    )
    assert homelab.with_file(settings, laptop, "--yes").exit_code == 0
    starts = k3s_starts(lab)

    scheduled, confirmed = (homelab(option, K3S_AGENT_ARGS="--debug") for option in ("--cron", "--yes"))

    assert "The cluster differs from this .env" in scheduled.text
    assert "--yes" not in scheduled.text
    assert (confirmed.exit_code, k3s_starts(lab)) == (0, starts), confirmed.text

    asked = homelab.at_terminal("y\n", K3S_AGENT_ARGS="--debug")

    assert asked.exit_code == 0, asked.text
    assert TEXT not in installed(lab)


def test_file_of_the_user_is_never_lost(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    lab.shell(FIRST, f"echo '# mine' > {IN_VM}; mkdir -p {K3S}/config.yaml.d/directory.yaml")
    assert planned(homelab) == []
    keys = save(homelab, TEXT)

    failed = homelab("--yes", K3S_SERVER_ARGS="--kube-apiserver-arg audit-policy-file=/etc/missing.yaml", **keys)

    assert "rolled back" in failed.text, failed.text
    assert lab.shell(FIRST, f"cat {IN_VM}*") == "# mine\n"

    applied = homelab("--yes", **keys)

    assert f"kept as {IN_VM}.saved-1" in applied.text
    assert installed(lab) == [f"600\n{TEXT}"] * 3
    lab.shell(SECOND, f"echo '# edited' >> {IN_VM}")

    removed = homelab("--yes")

    assert removed.exit_code == 0, removed.text
    assert installed(lab) == ["", f"600\n{TEXT}# edited\n", ""]
    assert lab.shell(FIRST, f"cat {IN_VM}.saved-1") == "# mine\n"
    assert planned(homelab) == []


def test_file_survives_a_rebuild_and_a_restore_without_the_local_copy(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", servers=1)
    keys = save(homelab, TEXT)
    home = SavedHome(lab, homelab, **keys)
    assert home("--yes").exit_code == 0

    rebuilt = home("rebuild", THIRD, "--yes")

    assert rebuilt.exit_code == 0, rebuilt.text
    assert "registries" not in rebuilt.text
    assert installed(lab) == [f"600\n{TEXT}"] * 3
    home.save()
    lab.fault("burnt-down")
    save(homelab, BROKEN)
    written = len(lab.writes)
    assert "in line 7" in home.restore().text
    assert lab.writes[written:] == []
    (homelab.home / "registries.yaml").unlink()

    restored = home.restore()

    assert restored.exit_code == 0, restored.text
    assert f"ssh NAME sudo cat {IN_VM}" in restored.text
    assert installed(lab) == [f"600\n{TEXT}"] * 3
    save(homelab, TEXT)
    home.assert_is_back()
