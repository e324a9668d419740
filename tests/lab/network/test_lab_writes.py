"""What counts as a write: everything that is not known to read."""

from __future__ import annotations

import pytest

from pvelab.network.writes import is_api_write, is_command_write, is_program_write


@pytest.mark.parametrize(
    "command",
    [
        "qm status 100",
        "qm config 100 --current",
        "pvesh get /cluster/resources --output-format json",
        "sudo -n k3s kubectl get nodes -o json --request-timeout=10s",
        "sudo -n kubectl -n kube-system get secret x",
        "sudo -n cat /var/lib/rancher/k3s/server/node-token",
        "cloud-init status --format json",
        "LC_ALL=C qm list 2>/dev/null || true",
        "sha256sum '/x y' | grep -c a",
        "systemctl show -p ActiveState k3s >/dev/null 2>&1",
        "curl -sk https://127.0.0.1:6443/ping",
        "pvesm path local:iso/x.img\nstat -c %s /x",
        "k3s --version",
        "sudo -n sh -s homelab-alarm",
        "qm guest cmd 100 network-get-interfaces",
        "qm cloudinit dump 100 user",
        "bash -o pipefail -c 'zstd -dc /a.vma.zst | wc -c'",
        "find /run -maxdepth 1 -name '*.part'",
        "",
    ],
)
def test_read_only_command_is_not_a_write(command: str) -> None:
    assert not is_command_write(command)


@pytest.mark.parametrize(
    "command",
    [
        "qm start 100",
        "qm guest exec 100 -- true",
        "pvesh create /nodes/pve1/qemu/100/status/start",
        "cat > /tmp/x",
        "cat>>/tmp/x",
        "sudo -n tee /etc/x",
        "echo a; rm /x",
        "echo $(rm /x)",
        'echo "`rm /x`"',
        "sh /root/install.sh",
        "sudo -n k3s kubectl delete node x",
        "k3s token create --ttl 15m",
        "curl -o /tmp/k3s http://127.0.0.1/k3s",
        "systemctl restart --no-block k3s",
        "true && mv a b",
        "env -i PATH=/bin sh install.sh",
        "dd of=/tmp/x",
        "zstd -d /a.vma.zst",
        "bash -o pipefail -c 'zstd -dc /a.vma.zst | qmrestore - 100'",
        "find /run -maxdepth 1 -name '*.part' -delete",
        "nobody-knows-this",
        "echo 'unclosed",
    ],
)
def test_a_command_that_changes_or_is_unknown_is_a_write(command: str) -> None:
    assert is_command_write(command)


@pytest.mark.parametrize(
    ("method", "path", "expected"),
    [
        ("GET", "/nodes", False),
        ("POST", "/nodes/pve1/qemu/100/agent/ping", False),
        ("POST", "/nodes/pve1/qemu/100/agent/exec", True),
        ("POST", "/nodes/pve1/qemu/100/status/start", True),
        ("PUT", "/nodes/pve1/qemu/100/config", True),
        ("DELETE", "/nodes/pve1/qemu/100", True),
    ],
)
def test_api_call_is_a_write_unless_it_is_a_get_or_an_agent_query(method: str, path: str, expected: bool) -> None:
    assert is_api_write(method, path) is expected


def test_program_counts_as_a_write_by_its_arguments_or_redirection() -> None:
    assert not is_program_write(["sudo", "-n", "cat", "/etc/x"], ["/dev/null"])
    assert is_program_write(["cat", "/etc/x"], ["/tmp/y"])
    assert is_program_write(["qm", "destroy", "100"])
