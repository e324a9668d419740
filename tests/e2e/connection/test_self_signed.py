"""On a default Proxmox installation, certificates are verified over SSH without a prompt."""

import json
from contextlib import contextmanager

import pytest

from support.https_server import https_server, json_reply
from support.scenarios.world import (
    ALL_MEMBERS,
    NAME,
    NO_JOIN,
    ONLY_PVE3,
    before,
    nodes_with_running_vm,
    ready_members,
    uuids,
)

READING = "cat /etc/pve/local/pveproxy-ssl.pem /etc/pve/local/pve-ssl.pem"
NODES = {"pve1", "pve2", "pve3"}


@pytest.fixture(autouse=True)
def self_signed(lab):
    lab.fault("self-signed")


def seeded(lab, seed, **options):
    lab.reset(seed, **options)
    lab.fault("self-signed")


def asked(lab, node=""):
    """Return the requests to the Proxmox hosts, by transport."""
    told = {"api": [], "ssh": []}
    for request in lab.requests:
        if request.node in NODES and (not node or request.node == node):
            told[request.via].append(request.what)
    return told


def fingerprint(lab, node):
    """Return the fingerprint of a node's API certificate."""
    files = json.loads(lab.shell(node, f"pvesh get /nodes/{node}/certificates/info --output-format json"))
    return next(file["fingerprint"] for file in files if file["filename"] == "pve-ssl.pem")


def certificates_read(lab):
    return sum(READING in line for line in asked(lab)["ssh"])


@contextmanager
def somebody_else(lab, node, folder):
    """Put an impostor at the address of a node's API, and record what it receives."""
    lab.fault("api-down", node=node)
    number = int(node.removeprefix("pve"))
    with https_server(folder, lambda _: json_reply([]), lab.network.node(number), 8006) as server:
        yield server


# --- it just works ---------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("seed", "options"),
    [("healthy", {"without": "pve3"}), ("healthy", {}), ("stopped", {})],
    ids=["create", "keep", "rebuild"],
)
def test_api_is_used_without_a_question_or_a_setting(lab, homelab, seed, options):
    seeded(lab, seed, **options)

    run = homelab.at_terminal("")

    assert run.exit_code == 0, run.text
    assert "[y/N]" not in run.text
    assert "CLI fallback" not in run.text
    assert ready_members(lab) == ALL_MEMBERS
    assert nodes_with_running_vm(lab) == sorted(NODES)
    assert not [line for line in asked(lab)["ssh"] if "pvesh" in line and "query-url-metadata" not in line]


@pytest.mark.parametrize("option", ["--cron", "--json", "--quiet"])
def test_self_signed_certificates_work_unattended(lab, homelab, option):
    seeded(lab, "healthy")

    run = homelab(option)

    assert run.exit_code == 0, run.text
    assert "CLI fallback" not in run.text
    assert certificates_read(lab) == 3


def test_user_is_asked_about_unknown_host_keys_alone(lab, homelab):
    seeded(lab, "healthy")

    run = homelab.at_terminal("y\n" * 9, SSH_KNOWN_HOSTS=None)

    assert run.exit_code == 0, run.text
    assert run.err.count("presented a host key that is unknown") == run.err.count("[y/N]") == 3
    assert "CLI fallback" not in run.text


def test_certificate_renewed_during_a_run_is_accepted(lab, homelab):
    seeded(lab, "healthy", without="pve2")
    before(lab, "POST /nodes/pve2/qemu", lambda: lab.later(1.0, lambda: lab.fault("new-certificate", node="pve2")))

    run = homelab(**NO_JOIN)

    assert run.exit_code == 0, run.text
    assert "CLI fallback" not in run.text
    assert certificates_read(lab) == 4


def test_second_run_reads_no_certificate_again(lab, homelab):
    seeded(lab, "healthy")
    homelab()
    read = certificates_read(lab)

    run = homelab()

    assert run.exit_code == 0, run.text
    assert "CLI fallback" not in run.text
    assert read == certificates_read(lab) == 3


def test_dry_run_uses_what_it_learned_and_stores_nothing(lab, homelab):
    run = homelab("--dry-run")

    assert run.exit_code == 0, run.text
    assert "CLI fallback" not in run.text
    assert certificates_read(lab) == 3
    assert not (homelab.home / "state").exists()


@pytest.mark.parametrize("file", ["pveproxy-ssl.pem", "pve-ssl.pem"])
def test_renewed_certificate_is_trusted_automatically(lab, homelab, file):
    seeded(lab, "healthy")
    homelab()
    lab.fault("new-certificate", node="pve2", file=file)

    renewed, later = homelab("--cron", BACKUP_DIR="off"), homelab()

    for run in (renewed, later):
        assert run.exit_code == 0, run.text
        assert "CLI fallback" not in run.text
    assert certificates_read(lab) == 4


@pytest.mark.parametrize("rights", ["none", "wrong-secret"])
def test_token_that_never_worked_falls_back_to_ssh(lab, homelab, rights):
    lab.reset("stopped")
    lab.fault("self-signed")
    user, _, secret = lab.env["API_TOKEN"].rpartition("=")
    if rights == "none":
        lab.shell("pve1", f"pveum user token modify {user.replace('!', ' ')} --privsep 1")
    token = f"{user}={secret if rights == 'none' else '00000000-0000-0000-0000-000000000000'}"

    run, told = homelab(API_TOKEN=token, STOPPED_VM="start"), homelab("doctor", API_TOKEN=token)

    assert run.exit_code == 0, run.text
    assert run.err.count("using CLI fallback") == 3
    assert ready_members(lab) == ALL_MEMBERS
    assert told.out.count("using SSH instead of the API") >= 1
    assert "pveum" in told.out
    assert ("Sys.Audit on /; VM.Audit, VM.Allocate, " in told.out) is (rights == "none")


@pytest.mark.parametrize(
    ("seed", "roles"),
    [
        *(("fresh", "PVEAuditor"), ("stopped", "PVEAuditor"), ("power-cut", "PVEAuditor")),
        *(("fresh", "PVEAuditor,PVEVMAdmin"), ("stopped", "PVEAuditor,PVEVMAdmin")),
    ],
)
def test_steps_that_a_restricted_token_may_not_perform_use_ssh(lab, homelab, seed, roles):
    seeded(lab, seed)
    lab.shell("pve1", "pveum user token modify root@pam lab --privsep 1")
    lab.shell("pve1", f"pveum acl modify / --tokens 'root@pam!lab' --roles {roles}")
    settings = ONLY_PVE3 if seed == "fresh" else {}

    told, run = homelab("doctor", **settings), homelab(**settings)

    assert run.exit_code == 0, run.text
    assert "using CLI fallback" in run.err
    assert ready_members(lab) == ({"k3s-server", NAME} if seed == "fresh" else ALL_MEMBERS)
    assert "using SSH instead of the API: pve3: the API token lacks privileges: " in told.out
    assert not [line for line in told.out.splitlines() if "  error " in line and "token" in line]


def test_disk_is_added_over_ssh_if_its_task_rejects_the_token(lab, homelab):
    seeded(lab, "healthy", disks=1)
    lab.fault("token-lacks", privileges="VM.Config.Disk", path="/vms")

    run = homelab("data-disk", "pve3")

    assert run.exit_code == 0, run.text
    assert "using CLI fallback" in run.err


def test_disk_that_the_token_may_not_see_is_not_called_missing(lab, homelab):
    seeded(lab, "healthy")
    lab.shell("pve1", "pveum user token modify root@pam lab --privsep 1")
    lab.shell("pve1", "pveum acl modify / --tokens 'root@pam!lab' --roles PVEAuditor")
    systems = uuids(lab)

    run = homelab("--replace", "pve3")

    assert run.exit_code == 0, run.text
    assert uuids(lab)[102] != systems[102]
    assert ready_members(lab) == ALL_MEMBERS


# --- whom it does not believe ----------------------------------------------------------------------------------------


@pytest.mark.parametrize("is_known", [False, True], ids=["first-run", "later-run"])
def test_man_in_the_middle_gets_no_token_and_the_run_uses_ssh(lab, homelab, tmp_path, is_known):
    seeded(lab, "healthy")
    if is_known:
        homelab()
    with somebody_else(lab, "pve2", tmp_path) as stranger:
        run = homelab()

    assert run.exit_code == 0, run.text
    assert [line.partition(" (")[0] for line in run.err.splitlines()] == ["pve2: using CLI fallback"]
    assert "certificate verify failed: the certificate does not belong to the Proxmox host" in run.err
    assert stranger.connections > 0
    assert stranger.asked == []


def test_foreign_certificates_on_all_nodes_cause_a_fallback_to_ssh(lab, homelab):
    seeded(lab, "stopped")
    lab.fault("bad-certificate")

    run = homelab(STOPPED_VM="start")

    assert run.exit_code == 0, run.text
    assert run.err.count("using CLI fallback") == 3
    assert ready_members(lab) == ALL_MEMBERS
    assert asked(lab)["api"] == []


@pytest.mark.parametrize("is_changed", [False, True], ids=["unknown", "changed"])
def test_nothing_is_learned_from_a_machine_whose_host_key_is_not_the_known_one(lab, homelab, is_changed):
    hosts = homelab.home / "hosts"
    stranger = lab.shell("k3s-server", "cat /etc/ssh/ssh_host_ed25519_key.pub")
    lines = [f"[{lab.network.node(number)}]:2222 {stranger}" for number in (1, 2, 3)]
    hosts.write_text("".join(lines) if is_changed else "")

    run = homelab(SSH_KNOWN_HOSTS=str(hosts))

    assert run.exit_code == 1, run.text
    assert ("its host key has changed" if is_changed else "is not in known_hosts") in run.err
    assert asked(lab) == {"api": [], "ssh": []}
    assert not (homelab.home / "state" / "homelab" / "trust").exists()


def test_ca_bundle_alone_decides_where_it_is_set(lab, homelab, tmp_path):
    seeded(lab, "healthy")
    homelab()
    other = tmp_path / "other-ca.pem"
    other.write_text(lab.shell("k3s-server", "cat /var/lib/rancher/k3s/server/tls/server-ca.crt"))

    run = homelab(PROXMOX_CA_BUNDLE=str(other))

    assert run.exit_code == 0, run.text
    assert run.err.count("using CLI fallback") == 3


# --- what earlier versions stored ------------------------------------------------------------------------------------


def test_certificates_that_a_user_trusted_before_are_still_trusted(lab, homelab):
    seeded(lab, "healthy")
    folder = homelab.home / "state" / "homelab" / "trust"
    folder.mkdir(parents=True)
    kept = {
        f"[{lab.network.node(number)}]:8006": fingerprint(lab, name)
        for number, name in enumerate(sorted(NODES), start=1)
    }
    (folder / "certificates.json").write_text(json.dumps(kept))

    run = homelab("--via", "api")

    assert run.exit_code == 0, run.text
    assert certificates_read(lab) == 0


def test_refused_login_names_both_reasons(lab, homelab):
    lab.fault("bad-certificate")

    run = homelab("--dry-run", SSH_KNOWN_HOSTS="/dev/null")

    assert run.exit_code == 1, run.text
    assert "certificate verify failed" in run.err
    assert "is not in known_hosts" in run.err
    assert "lab.env trust\n" in run.err
