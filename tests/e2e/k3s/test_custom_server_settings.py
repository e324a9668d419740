"""k3s servers with custom settings, which a new server has to share."""

from __future__ import annotations

import json
import re

import pytest
import yaml

from pvelab.lab import Lab
from support.scenarios.harness import Homelab
from support.scenarios.world import NAME, ONLY_PVE3, k3s, ready_members, servers, uuids

SERVER = "k3s-server"
CONFIG = "/etc/rancher/k3s"


def write(lab: Lab, path: str, text: str, machine: str = SERVER) -> None:
    lab.shell(machine, f"mkdir -p {path.rpartition('/')[0]}; printf '{text}' > {path}")


def settings(lab: Lab, name: str = NAME) -> dict[str, object]:
    return dict(yaml.safe_load(lab.shell(name, f"cat {CONFIG}/config.yaml")))


def storage_of_volumes(lab: Lab) -> str:
    """Return the directory in which local-path creates volumes on every node."""
    found = json.loads(lab.shell(SERVER, "k3s kubectl -n kube-system get configmap local-path-config -o json"))
    return str(found["data"]["config.json"])


def test_new_server_copies_the_settings_and_the_files_that_they_reference(lab: Lab, homelab: Homelab, via: str) -> None:
    lab.reset("unjoined")
    write(lab, f"{CONFIG}/encryption.yaml", "resources:\\n- providers: [{aescbc: {keys: [{secret: canary-key}]}}]\\n")
    write(lab, f"{CONFIG}/admission.yaml", "plugins:\\n- name: PodSecurity\\n  path: more/pods.yaml\\n")
    write(lab, f"{CONFIG}/more/pods.yaml", "kind: PodSecurityConfiguration\\n")
    arguments = [
        f"encryption-provider-config={CONFIG}/encryption.yaml",
        f"admission-control-config-file={CONFIG}/admission.yaml",
        "oidc-issuer-url=https://id.example",
        "audit-log-path=/var/log/k3s-audit.log",
    ]
    own = {"kube-apiserver-arg": arguments, "etcd-s3": True, "etcd-s3-secret-key": "canary-s3"}
    write(lab, f"{CONFIG}/config.yaml.d/own.yaml", json.dumps(own))
    write(lab, "/var/log/k3s-audit.log", "a log\\n")

    run = homelab("--via", via, K3S_ROLE_3="server", **ONLY_PVE3)

    assert ready_members(lab) == servers(lab) == {SERVER, NAME}, run.text
    assert own.items() <= settings(lab).items()
    for file in ("encryption.yaml", "admission.yaml", "more/pods.yaml"):
        assert lab.shell(NAME, f"cat {CONFIG}/{file}") == lab.shell(SERVER, f"cat {CONFIG}/{file}")
    assert lab.shell(NAME, "ls /var/log/k3s-audit.log 2>&1 || true").startswith("ls: cannot access")
    assert "canary" not in run.text


@pytest.mark.parametrize(
    ("flags", "is_skipped"),
    [("data-dir=/mnt/ssd/k3s", False), ("default-local-storage-path=/mnt/ssd/k3s/storage", True)],
    ids=["data-dir", "skip-file"],
)
def test_new_server_keeps_the_location_of_volumes(lab: Lab, homelab: Homelab, flags: str, is_skipped: bool) -> None:
    """The volumes are on another disk, because of the data directory or a custom manifest that k3s leaves alone."""
    lab.reset("unjoined", flags=flags)
    if is_skipped:
        write(lab, "/var/lib/rancher/k3s/server/manifests/local-storage.yaml.skip", "")
        lab.shell(SERVER, f"rm {CONFIG}/config.yaml")
    assert "/mnt/ssd/k3s/storage" in storage_of_volumes(lab)

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert servers(lab) == {SERVER, NAME}, run.text
    assert "/mnt/ssd/k3s/storage" in storage_of_volumes(lab)


def test_vm_joins_as_an_agent_if_a_server_would_lack_a_file(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    own = f"kube-apiserver-arg: [oidc-ca-file={CONFIG}/id.crt]\\n"
    write(lab, f"{CONFIG}/config.yaml.d/own.yaml", own)

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert ready_members(lab) == {SERVER, NAME}, run.text
    assert servers(lab) == {SERVER}
    assert f"{NAME} joined as an agent instead of a server" in run.text
    assert f"{CONFIG}/id.crt (used by kube-apiserver-arg on" in run.text
    assert "does not exist" in run.text
    write(lab, f"{CONFIG}/id.crt", "a certificate\\n")
    assert re.search(
        rf"Create the missing file .*\s+Then, .* as a server, run:\s+K3S_ROLE_3=server .* rebuild {NAME}\n", run.err
    )
    again = homelab("--replace", NAME, K3S_ROLE_3="server", **ONLY_PVE3)
    assert servers(lab) == {SERVER, NAME}, again.text


def test_server_is_not_rebuilt_if_it_would_lack_a_file(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", disks=1)
    before = uuids(lab)
    for number in (1, 2, 3):
        own = f"kube-apiserver-arg: [encryption-provider-config={CONFIG}/encryption.yaml]\\n"
        write(lab, f"{CONFIG}/config.yaml.d/own.yaml", own, f"k3s-vm-pve{number}")

    run = homelab("--force-replace", "pve2")

    assert run.exit_code != 0
    assert "k3s-vm-pve2 is a k3s server, but a new VM could not join as a server" in run.text
    assert uuids(lab) == before


def test_server_is_rebuilt_while_s3_for_etcd_backups_is_down(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded", disks=1)
    for number in (1, 2, 3):
        write(lab, f"{CONFIG}/config.yaml.d/s3.yaml", "etcd-s3: true\\n", f"k3s-vm-pve{number}")

    run = homelab("--force-replace", "pve2")

    assert run.exit_code == 0, run.text
    assert settings(lab, "k3s-vm-pve2")["etcd-s3"] is True
    assert len(servers(lab)) == 3


@pytest.mark.parametrize("datastore", ["mysql", "postgres"])
def test_new_server_shares_the_database_of_the_others(lab: Lab, homelab: Homelab, datastore: str) -> None:
    lab.reset("unjoined", datastore=datastore, servers=2)

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert run.exit_code == 0, run.text
    assert servers(lab) == ready_members(lab) == {SERVER, "k3s-server2", NAME}
    assert k3s(lab)["members"] == {}
    assert "canary-db" not in run.text
    assert "SQLite" not in run.text


def test_vm_joins_as_an_agent_if_the_database_is_local_to_the_server(lab: Lab, homelab: Homelab) -> None:
    """Another server with the same setting would start an empty cluster."""
    lab.reset("unjoined", datastore="sqlite", flags="datastore-endpoint=sqlite:///var/lib/k3s.db")

    run = homelab(K3S_ROLE_3="server", **ONLY_PVE3)

    assert ready_members(lab) == {SERVER, NAME}, run.text
    assert servers(lab) == {SERVER}
    assert f"{NAME} joined as an agent instead of a server: the datastore of the cluster is local to" in run.text
    assert "Set K3S_ROLE_3=agent." in run.err
    assert "Additional servers have to be set up manually." in run.err
    assert ".env rebuild " not in run.text, "a new VM would be an agent again"


def test_data_directory_from_the_unit_environment_is_used_for_joins_and_snapshots(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined", flags="data-dir=/srv/k3s", servers=2)
    command = "Type=notify\\nRestart=always\\nExecStart=/usr/local/bin/k3s server"
    for name in (SERVER, "k3s-server2"):
        unit = f"[Service]\\nEnvironmentFile=-/etc/default/k3s\\n{command}\\n"
        write(lab, "/etc/systemd/system/k3s.service", unit, name)
        write(lab, "/etc/default/k3s", "K3S_DATA_DIR=/srv/k3s\\n", name)
        lab.shell(name, f"rm {CONFIG}/config.yaml; systemctl restart k3s")

    joined = homelab(K3S_ROLE_3="server", **ONLY_PVE3)
    assert servers(lab) == {SERVER, "k3s-server2", NAME}
    replaced = homelab("--replace", "pve3", K3S_ROLE_3="agent", **ONLY_PVE3)

    assert (joined.exit_code, replaced.exit_code) == (0, 0), joined.text + replaced.text
    assert (servers(lab), NAME in ready_members(lab)) == ({SERVER, "k3s-server2"}, True)
    assert "homelab-" in lab.shell(SERVER, "ls /srv/k3s/server/db/snapshots")


def test_doctor_names_the_settings_in_which_servers_differ(lab: Lab, homelab: Homelab) -> None:
    lab.reset("self-founded")
    assert homelab("doctor").exit_code == 0
    write(lab, f"{CONFIG}/config.yaml.d/own.yaml", "disable: [traefik]\\n", "k3s-vm-pve1")
    edited = homelab("doctor")
    lab.shell("k3s-vm-pve1", "systemctl restart k3s")

    run = homelab("doctor")

    assert "k3s on k3s-vm-pve1 has not been restarted since its settings were changed: " in edited.text
    assert "would apply the changed settings to the whole cluster: disable" in edited.text
    assert "the k3s servers have different values for disable: " in run.text
    assert "the settings of k3s-vm-pve2 and k3s-vm-pve3 differ from those of k3s-vm-pve1" in run.text


def test_vm_needs_tailscale_to_join_a_cluster_that_uses_it(lab: Lab, homelab: Homelab) -> None:
    lab.reset("unjoined")
    write(lab, f"{CONFIG}/config.yaml.d/vpn.yaml", "vpn-auth: name=tailscale,joinKey=canary-key\\n")

    run = homelab(K3S_ROLE_3="agent", **ONLY_PVE3)

    assert run.exit_code == 3, run.text
    assert "Tailscale is not installed in the VM" in run.text
    assert ready_members(lab) == {SERVER}
    assert "canary-key" not in run.text
    write(lab, "/usr/bin/tailscale", "#!/bin/sh\\ntrue\\n", NAME)
    lab.shell(NAME, "chmod 755 /usr/bin/tailscale")
    assert homelab(K3S_ROLE_3="agent", **ONLY_PVE3).exit_code == 0
    assert settings(lab)["vpn-auth"] == "name=tailscale,joinKey=canary-key"

    kept = homelab("--replace", NAME, K3S_ROLE_3="agent", **ONLY_PVE3)

    assert f"{NAME}: a rebuilt VM could not reach the other k3s nodes" in kept.text
    assert "VM_SETUP_SCRIPT" in kept.text
