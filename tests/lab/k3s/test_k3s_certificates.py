"""Which certificates a start of k3s issues again."""

import pytest

from lab.guest_world import output, play
from pvelab.k3s.release import copies_certificates, k3s_binary, renewal_days
from pvelab.network.certs import read_end

DAY_S = 86_400
DATA = "/var/lib/rancher/k3s"
ADMIN = "server/tls/client-admin"
NAMING = [f"server/tls/{name}" for name in ("serving-kube-apiserver", "etcd/peer-server-client", "etcd/server-client")]
KUBELET = "agent/client-kubelet"


@pytest.mark.parametrize(
    ("release", "days", "copies"),
    [
        ("v1.28.15+k3s1", 90, True),
        ("v1.30.8+k3s1", 90, True),
        ("v1.30.12+k3s1", 90, False),
        ("v1.30.13+k3s1", 120, False),
        ("v1.33.0+k3s1", 90, False),
        ("v1.34.0+k3s1", 120, False),
    ],
)
def test_rules_depend_on_the_release(release, days, copies):
    assert (renewal_days(release), copies_certificates(release)) == (days, copies)


@pytest.mark.parametrize("content", [b"", b"garbage"])
def test_damaged_certificate_counts_as_expired(content):
    assert read_end(content) == 0


def list_days_left(bench, machine, *names):
    ends = (read_end(machine.files.read(f"{DATA}/{name}.crt")) for name in names)
    return [round((end - bench.clock.now()) / DAY_S) for end in ends]


async def restart(bench, machine, after_days):
    await bench.clock.sleep(after_days * DAY_S)
    await output(machine, "systemctl restart --no-block k3s")
    await bench.passes(30)


def test_added_name_gives_three_certificates_a_date_of_their_own(tmp_path):
    async def scenario(bench):
        server = bench.existing()
        await bench.passes(15)
        server.files.provide("/etc/rancher/k3s/config.yaml", b"tls-san: [vpn.example]\n")

        await restart(bench, server, after_days=100)
        assert list_days_left(bench, server, ADMIN, *NAMING, KUBELET) == [265, 365, 365, 365, 365]

        await restart(bench, server, after_days=185)
        assert list_days_left(bench, server, ADMIN, *NAMING, KUBELET) == [365, 180, 180, 180, 365]

    play(tmp_path, scenario)


def test_older_release_copies_the_certificate_of_the_server_for_its_controller(tmp_path):
    async def scenario(bench):
        server = bench.existing("sqlite")
        await bench.passes(15)
        server.files.provide("/usr/local/bin/k3s", k3s_binary("v1.30.6+k3s1"), mode=0o755)

        await restart(bench, server, after_days=270)

        assert list_days_left(bench, server, ADMIN, "agent/client-k3s-controller", KUBELET) == [95, 95, 365]

    play(tmp_path, scenario)
