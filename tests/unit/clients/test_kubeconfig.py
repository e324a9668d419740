"""Reading and merging kubeconfig files as kubectl does, and rejecting unusable ones."""

from __future__ import annotations

import base64
from pathlib import Path
from typing import Any

import pytest
import yaml

from homelab.clients.kubeconfig import Credentials, parse_credentials, read_credentials
from homelab.errors import HomelabError

CA, CERTIFICATE, KEY = "the CA\n", "a certificate\n", "a key canary\n"


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


USER = {"client-certificate-data": encoded(CERTIFICATE), "client-key-data": encoded(KEY)}


def document(
    name: str = "default", server: str = "192.0.2.10", ca: str = CA, user: dict[str, Any] | None = None
) -> dict[str, Any]:
    """A kubeconfig of one context, as k3s writes it."""
    cluster = {"server": f"https://{server}:6443", "certificate-authority-data": encoded(ca)}
    return {
        "clusters": [{"name": name, "cluster": cluster}],
        "contexts": [{"name": name, "context": {"cluster": name, "user": name}}],
        "current-context": name,
        "users": [{"name": name, "user": USER if user is None else user}],
    }


def written(folder: Path, content: object, name: str = "kubeconfig") -> Path:
    file = folder / name
    file.write_text(content if isinstance(content, str) else yaml.safe_dump(content))
    return file


def access(*files: Path, hosts: tuple[str, ...] = ()) -> Credentials:
    found = read_credentials(files, hosts)
    assert found is not None
    return found


def refusal(file: Path) -> HomelabError:
    with pytest.raises(HomelabError) as refused:
        read_credentials([file], [])
    assert refused.value.what == f"cannot use the kubeconfig {file}"
    assert "KUBECONFIG" in refused.value.cure
    return refused.value


def test_k3s_kubeconfig_is_read_and_its_key_is_not_shown(tmp_path: Path) -> None:
    file = written(tmp_path, document())

    found = access(file)

    assert (found.source, found.authority_pem, found.certificate_pem) == (file, CA, CERTIFICATE)
    assert found.key_pem and found.key_pem.reveal() == KEY
    assert "canary" not in repr(found)


def test_token_works_in_place_of_a_certificate(tmp_path: Path) -> None:
    found = access(written(tmp_path, document(user={"token": "canary"})))

    assert found.token and found.token.reveal() == "canary"
    assert (found.certificate_pem, found.key_pem) == ("", None)
    assert "canary" not in repr(found)


def test_certificates_may_be_in_files_beside_it(tmp_path: Path) -> None:
    content = document(user={"client-certificate": "me.crt", "client-key": str(tmp_path / "me.key")})
    content["clusters"][0]["cluster"] = {"server": "https://a", "certificate-authority": "ca.crt"}
    for name, text in (("ca.crt", CA), ("me.crt", CERTIFICATE), ("me.key", KEY)):
        (tmp_path / name).write_text(text)

    found = access(written(tmp_path, content))

    assert (found.authority_pem, found.certificate_pem) == (CA, CERTIFICATE)


def test_missing_file_yields_no_credentials(tmp_path: Path) -> None:
    assert read_credentials([tmp_path / "nothing"], []) is None


def test_first_file_with_a_name_or_a_current_context_wins(tmp_path: Path) -> None:
    without_current = {**document("a", ca="first\n"), "current-context": ""}
    files = [
        tmp_path / "nothing",
        written(tmp_path, without_current, "one"),
        written(tmp_path, {**document("a", ca="second\n")}, "two"),
    ]

    assert access(*files).authority_pem == "first\n"


def test_context_of_the_target_cluster_wins_over_the_current_one(tmp_path: Path) -> None:
    files = [
        written(tmp_path, document("work", server="10.0.0.1", ca="work\n"), "one"),
        written(tmp_path, document("home", server="192.0.2.10", ca="home\n"), "two"),
    ]

    assert access(*files, hosts=("192.0.2.10",)).authority_pem == "home\n"
    assert access(*files, hosts=("192.0.2.99",)).authority_pem == "work\n"


def test_mistake_in_the_entry_of_another_cluster_is_not_in_the_way(tmp_path: Path) -> None:
    files = [
        written(tmp_path, document("broken", server="[fd00::1", ca="broken\n"), "one"),
        written(tmp_path, document("home", server="192.0.2.10", ca="home\n"), "two"),
    ]

    assert access(*files, hosts=("192.0.2.10",)).authority_pem == "home\n"


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        (
            {"users": [{"name": "default", "user": {"exec": {"command": "aws"}}}]},
            "its user authenticates with a plugin (exec)",
        ),
        ({"users": [{"name": "default", "user": {"auth-provider": {"name": "gcp"}}}]}, "a plugin (auth-provider)"),
        ({"users": [{"name": "default", "user": {}}]}, "neither a client certificate nor a token"),
        ({"users": [{"name": "default", "user": {"client-key-data": "%"}}]}, "its client-key is invalid"),
        ({"users": [{"name": "default", "user": {"client-key": "gone"}}]}, "client-key cannot be read: No such file"),
        ({"users": []}, "refers to a cluster or user that does not exist"),
        ({"contexts": []}, "it has no current context"),
        (
            {"contexts": [{"name": "default", "context": {"cluster": "x"}}]},
            "refers to a cluster or user that does not exist",
        ),
        ({"clusters": [{"name": "default", "cluster": {"server": "https://a"}}]}, "it has no CA for the cluster"),
        ({"clusters": ["default"]}, "its list of clusters is invalid"),
        ({"clusters": [{"name": "default"}]}, "its list of clusters is invalid"),
    ],
)
def test_unusable_kubeconfig_is_reported_with_the_reason(tmp_path: Path, changes: dict[str, Any], why: str) -> None:
    assert why in refusal(written(tmp_path, {**document(), **changes})).why


def test_impossible_date_is_text_as_it_is_for_kubectl(tmp_path: Path) -> None:
    assert refusal(written(tmp_path, "expires: 2032-02-30")).why == "it has no current context"


def test_kubeconfig_beyond_the_limits_is_reported_with_the_limit(tmp_path: Path) -> None:
    assert refusal(written(tmp_path, "[" * 200_000)).why == "it is nested more than 100 levels deep"


def test_certificate_with_a_pasted_ellipsis_is_reported(tmp_path: Path) -> None:
    content = document()
    content["clusters"][0]["cluster"]["certificate-authority-data"] = "LS0t\u2026"

    assert refusal(written(tmp_path, content)).why == "its certificate-authority is invalid"


def test_cluster_that_skips_tls_verification_is_not_trusted(tmp_path: Path) -> None:
    content = document()
    content["clusters"][0]["cluster"]["insecure-skip-tls-verify"] = True

    assert "it has no CA for the cluster" in refusal(written(tmp_path, content)).why


@pytest.mark.parametrize(("text", "why"), [("a: [", "it is not YAML"), ("words", "it is not a YAML mapping")])
def test_file_that_is_not_a_kubeconfig_is_reported(tmp_path: Path, text: str, why: str) -> None:
    assert refusal(written(tmp_path, text)).why == why


def test_unreadable_file_is_reported(tmp_path: Path) -> None:
    assert refusal(tmp_path).why == "it cannot be read: Is a directory"


def test_known_cluster_wins_if_two_had_the_same_address(tmp_path: Path) -> None:
    """The first cluster was recreated, but its context is still the current one."""
    before, now = document("homelab", ca="old\n"), document("homelab-2")
    both = {key: [*before[key], *now[key]] for key in ("clusters", "contexts", "users")}
    file = written(tmp_path, {**both, "current-context": "homelab"})

    found = read_credentials([file], ["192.0.2.10"], lambda authority: authority == CA)

    assert found and found.authority_pem == CA


def test_context_whose_ca_file_is_gone_does_not_hide_another_at_the_same_address(tmp_path: Path) -> None:
    broken = document("old")
    broken["clusters"][0]["cluster"] = {"server": "https://192.0.2.10:6443", "certificate-authority": "gone.crt"}
    files = [written(tmp_path, broken, "one"), written(tmp_path, document("home"), "two")]

    found = read_credentials(files, ["192.0.2.10"], lambda authority: authority == CA)

    assert found and found.authority_pem == CA


@pytest.mark.parametrize("missing", ["clusters", "users"])
def test_incomplete_kubeconfig_of_a_server_is_refused(missing: str) -> None:
    with pytest.raises(HomelabError, match="it lacks a cluster or a user"):
        parse_credentials(yaml.safe_dump({**document(), missing: []}), Path("k3s.yaml"))
