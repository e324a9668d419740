"""The values that each parser accepts and rejects."""

from __future__ import annotations

import math
from collections.abc import Callable
from pathlib import Path

import pytest

from homelab.config.files import file_path
from homelab.config.keys import KEYS
from homelab.config.parsers import (
    BadValue,
    api_token,
    boolean,
    bridges,
    disk_size,
    dns_name,
    domain,
    fingerprint,
    host,
    host_and_port,
    hosts,
    image_name,
    image_url,
    ip_config,
    k3s_url,
    k3s_version,
    memory_size,
    nameservers,
    one_of,
    packages,
    port,
    ratio,
    seconds,
    sha256,
    static_addresses,
    storage,
    vm_name,
    web_url,
    whole_number,
)
from homelab.model.settings import Role, StoppedVm

GIB = 1024**3
HEX_64 = "0123456789abcdef" * 4


@pytest.mark.parametrize(
    ("convert", "text", "value"),
    [
        (boolean, "1", True),
        (boolean, "Yes", True),
        (boolean, "off", False),
        (ratio, "0.5", 0.5),
        (ratio, "1", 1.0),
        (ratio, ".25", 0.25),
        (ratio, "5e-1", 0.5),
        (seconds, "180", 180.0),
        (seconds, "2.5 s", 2.5),
        (port, "8006", 8006),
        (whole_number(0, 5), "0", 0),
        (one_of(Role), "Server", Role.SERVER),
        (disk_size, "200G", 200 * GIB),
        (disk_size, "1.5T", 1536 * GIB),
        (disk_size, "4096M", 4 * GIB),
        (disk_size, "4194305K", 4 * GIB),
        (disk_size, "32g", 32 * GIB),
        *((disk_size, text, 40 * GIB) for text in ("40GB", "40 gb", "40 GiB", "40Gi")),
        *((memory_size(512), text, 8192) for text in ("8192", "8G", "8GB", "8 GiB", "8192MiB")),
        (memory_size(512), "1.5G", 1536),
        *((k3s_version, text, "v1.33.5+k3s1") for text in ("1.33.5", "v1.33.5", "1.33.5+k3s1", "v1.33.5-k3s1")),
        (k3s_version, "v1.34.0-rc1+k3s2", "v1.34.0-rc1+k3s2"),
        (storage, "local-2TB-zfs", "local-2TB-zfs"),
        (bridges, "vmbr0, vmbr1", ("vmbr0", "vmbr1")),
        (bridges, "vmbr25gbe,", ("vmbr25gbe",)),
        (packages, "cifs-utils,jq", ("cifs-utils", "jq")),
        (packages, "CIFS-Utils  jq;g++,", ("cifs-utils", "jq", "g++")),
        (packages, "'cifs-utils', \"jq\"", ("cifs-utils", "jq")),
        (packages, "jq = 1.7.1-3Build1, nfs-common=1:2.6*", ("jq=1.7.1-3Build1", "nfs-common=1:2.6*")),
        (packages, ",", ()),
        (fingerprint, HEX_64, ":".join(["01", "23", "45", "67", "89", "AB", "CD", "EF"] * 4)),
        (sha256, HEX_64.upper(), HEX_64),
        (web_url, "http://127.30.4.1:8080/k3s/", "http://127.30.4.1:8080/k3s"),
        (image_name, "debian-13-generic-amd64.qcow2", "debian-13-generic-amd64.qcow2"),
        (image_url, "https://example.org/a.img", "https://example.org/a.img"),
        (host, "192.168.4.11", "192.168.4.11"),
        (host, "fd00::11", "fd00::11"),
        (host, "pve.maas", "pve.maas"),
        (domain, ".home.arpa.", "home.arpa"),
        (host_and_port, "pve.maas", ("pve.maas", None)),
        (host_and_port, "192.168.4.11:443", ("192.168.4.11", 443)),
        (host_and_port, "fd00::11", ("fd00::11", None)),
        (host_and_port, "[fd00::11]", ("fd00::11", None)),
        (host_and_port, "[fd00::11]:8443", ("fd00::11", 8443)),
        (hosts, "k3s-vm-still-fawn.maas", ("k3s-vm-still-fawn.maas",)),
        (hosts, "10.0.0.1, 10.0.0.2;fd00::1 10.0.0.1", ("10.0.0.1", "10.0.0.2", "fd00::1")),
        (k3s_url, "192.168.4.200", "https://192.168.4.200:6443"),
        (k3s_url, "https://k3s.maas:443/", "https://k3s.maas:443"),
        (k3s_url, "fd00::1", "https://[fd00::1]:6443"),
        (nameservers, "192.168.4.1, fd00::1", "192.168.4.1 fd00::1"),
        (ip_config, "dhcp", "ip=dhcp"),
        (ip_config, "ip=dhcp", "ip=dhcp"),
        (ip_config, "ip=dhcp,ip6=auto", "ip=dhcp,ip6=auto"),
        (ip_config, "ip=10.0.0.5/24, gw=10.0.0.1", "ip=10.0.0.5/24,gw=10.0.0.1"),
        (ip_config, "ip=10.0.0.5/32,gw=10.9.9.9", "ip=10.0.0.5/32,gw=10.9.9.9"),
        (ip_config, "ip=10.0.0.5/31,gw=10.0.0.4", "ip=10.0.0.5/31,gw=10.0.0.4"),
        (ip_config, "ip6=fd00::5/64,gw6=fe80::1", "ip6=fd00::5/64,gw6=fe80::1"),
        (ip_config, "ip6=fd00::5/64,gw6=fd00::", "ip6=fd00::5/64,gw6=fd00::"),
    ],
)
def test_valid_value_is_accepted(convert: Callable[[str], object], text: str, value: object) -> None:
    assert convert(text) == value


@pytest.mark.parametrize(
    ("convert", "text", "why"),
    [
        (boolean, "2", "neither yes nor no"),
        (ratio, "0", "greater than 0"),
        (ratio, "1.01", "at most 1"),
        (ratio, "-0.5", "not a plain number"),
        (ratio, "nan", "not a plain number"),
        (ratio, "inf", "not a plain number"),
        (ratio, "9e999", "at most 1"),
        (ratio, "0,5", "not a plain number"),
        (ratio, "half", "not a plain number"),
        (seconds, "0", "greater than 0"),
        (seconds, "100000", "at most 86400"),
        (seconds, "soon", "not a number of seconds"),
        (port, "0", "not between 1 and 65535"),
        (port, "65536", "not between 1 and 65535"),
        (port, "٨٠", "not a whole number"),
        (one_of(Role), "worker", "not a valid choice"),
        (disk_size, "200", "has no unit"),
        (disk_size, "+200G", "not a disk size"),
        (disk_size, "200B", "not a disk size"),
        (memory_size(512), "8", "without a unit means MiB, and the minimum is 512 MiB"),
        (memory_size(512), "17T", "not between 512 and"),
        (memory_size(512), "4096.5", "not a whole number"),
        (memory_size(512), "1,5G", "not a whole number"),
        (k3s_version, "1.33", "not a k3s release"),
        (k3s_version, "latest", "not a k3s release"),
        (disk_size, "3.9G", "less than 4G"),
        (storage, "local:zfs", "not a storage name"),
        (storage, "9zfs", "not a storage name"),
        (bridges, ",", "contains no bridge"),
        (bridges, "vmbr0 vmbr1", "invalid bridge name"),
        (bridges, ",".join(["vmbr0"] * 33), "at most 32"),
        (packages, "nfs_common", "invalid package name"),
        (packages, "--purge curl", "invalid package name"),
        (packages, "curl-", "invalid package name"),
        (packages, "https://example.org/a.deb", "invalid package name"),
        (packages, "=1.7", "invalid package name"),
        (packages, "jq==1.7", "invalid package version"),
        (packages, "jq=", "invalid package version"),
        (api_token, "root@pam!homelab", "form user@realm"),
        (api_token, "root!homelab=s", "form user@realm"),
        (api_token, "root@pam!homelab=a b", "form user@realm"),
        (fingerprint, HEX_64[:-2], "not a SHA-256 fingerprint"),
        (sha256, HEX_64[1:], "not a SHA-256 checksum"),
        (web_url, "get.k3s.io", "not a valid URL"),
        (web_url, "https://", "not a valid URL"),
        (web_url, "https://[::1", "not a valid URL"),
        (web_url, "https://host:99999/", "not a valid URL"),
        (web_url, "https://host/a b", "not a valid URL"),
        (web_url, "https://höst/", "not a valid URL"),
        (web_url, "https://me:pass@host/", "user name or password"),
        (image_name, "ubuntu-24.04.2-desktop-amd64.iso", "installer"),
        (image_name, "ubuntu-24.04-live-server-amd64.img", "installer"),
        (image_name, "iso/noble.img", "a path"),
        (image_name, "..\\noble.img", "a path"),
        (image_name, "noble; reboot.img", "not the file name of a disk image"),
        (image_name, "noble.tar.gz", "not the file name of a disk image"),
        (image_url, "https://example.org/ubuntu-desktop.iso", "installer"),
        (host, "192.168.4.300", "neither an address"),
        (host, "a..b", "neither an address"),
        (host, "x" * 64, "neither an address"),
        (host, ".".join(["abcdefgh"] * 30), "neither an address"),
        (domain, "home lan", "not a domain"),
        (host_and_port, "pve:", "not a whole number"),
        (host_and_port, "https://pve", "not a whole number"),
        (host_and_port, "a b:8006", "neither an address"),
        (hosts, "10.0.0.1,https://10.0.0.1:6443", "neither an address"),
        (hosts, " , ", "contains no server"),
        (k3s_url, "http://10.0.0.1:6443", "only accepts https"),
        (k3s_url, "https://10.0.0.1:6443/v1", "not a whole number"),
        (nameservers, ",", "not a list of IP addresses"),
        (nameservers, "192.168.4.1 router", "not a list of IP addresses"),
        (ip_config, "192.168.4.5/24", "only ip="),
        (ip_config, "ip=dhcp,ip=dhcp", "at most once"),
        (ip_config, "ip=dhcp,gw=10.0.0.1", "requires a static address"),
        (ip_config, "gw6=fd00::1", "requires a static address"),
        (ip_config, "ip=10.0.0.5", "has no /prefix"),
        (ip_config, "ip=10.0.0.5/255.255.255.0", "has no /prefix"),
        (ip_config, "ip=fd00::5/64", "wrong IP version"),
        (ip_config, "ip=10.0.0.555/24", "invalid address or gateway"),
        (ip_config, "ip=10.0.0.5/24,gw=router", "invalid address or gateway"),
        (ip_config, "ip=10.0.0.0/24", "network or broadcast address"),
        (ip_config, "ip=10.0.0.255/24", "network or broadcast address"),
        (ip_config, "ip=10.0.0.5/24,gw=10.0.1.1", "must be a different host"),
        (ip_config, "ip=10.0.0.5/24,gw=10.0.0.5", "must be a different host"),
        (ip_config, "ip=10.0.0.5/24,gw=10.0.0.0", "must be a different host"),
        (ip_config, "ip=10.0.0.5/24,gw=10.0.0.255", "must be a different host"),
        (ip_config, "ip=10.0.0.5/24,gw=fd00::1", "must be a different host"),
    ],
)
def test_value_that_cannot_be_used_is_refused_with_the_reason_and_without_the_value(
    convert: Callable[[str], object], text: str, why: str
) -> None:
    with pytest.raises(BadValue) as refused:
        convert(text)
    assert why in refused.value.why
    assert refused.value.wanted
    assert len(text) < 6 or text not in refused.value.why


def test_token_is_split_at_the_first_exclamation_mark_after_the_realm_and_the_first_equals_sign() -> None:
    token = api_token("we!rd@pve!homelab=a=b!c=")
    assert (token.user, token.token_id, token.secret.reveal()) == ("we!rd@pve", "homelab", "a=b!c=")


def test_smallest_ratio_stays_above_zero() -> None:
    assert 0 < ratio("1e-300") < math.inf


@pytest.mark.parametrize(
    ("text", "path"),
    [
        ("~", Path("/home/me")),
        ("~/.ssh/id_rsa", Path("/home/me/.ssh/id_rsa")),
        ("/etc/key", Path("/etc/key")),
        ("key", Path("key")),
    ],
)
def test_tilde_is_the_home_directory(text, path, monkeypatch):
    monkeypatch.setenv("HOME", "/home/me")
    assert file_path(text) == path


def test_home_of_another_user_is_refused() -> None:
    with pytest.raises(BadValue, match="only ~/"):
        file_path("~you/key")


def test_static_addresses_are_those_not_given_by_a_server() -> None:
    addresses = static_addresses(ip_config("ip=10.0.0.5/24,gw=10.0.0.1,ip6=fd00::5/64"))
    assert [str(address) for address in addresses] == ["10.0.0.5", "fd00::5"]
    assert static_addresses("ip=dhcp,ip6=auto") == ()


@pytest.mark.parametrize(
    ("template", "node", "name"),
    [
        ("k3s-vm-{node}", "fun-bedbug", "k3s-vm-fun-bedbug"),
        ("k3s_vm_{node}", "My_Node", "k3s-vm-my-node"),
        ("k3s-vm-{node}", "pve.maas", "k3s-vm-pve"),
        ("k3s-vm-{node}", "192.168.4.11", "k3s-vm-192-168-4-11"),
        ("{node}-k3s", "fd00::11", "fd00--11-k3s"),
        ("gpu", "pve", "gpu"),
    ],
)
def test_vm_name_is_a_dns_label(template: str, node: str, name: str) -> None:
    assert vm_name(template, node) == name


@pytest.mark.parametrize(
    ("template", "why"),
    [
        ("k3s-{host}", "only supported placeholder"),
        ("k3s-{}", "only supported placeholder"),
        ("k3s-{node.__class__}", "only supported placeholder"),
        ("k3s-{node!r}", "only supported placeholder"),
        ("k3s-{node:>99}", "only supported placeholder"),
        ("k3s-{node", "braces"),
        ("k3s.vm.{node}", "not a valid host name"),
        ("-{node}", "not a valid host name"),
        ("k" * 61 + "{node}", "not a valid host name"),
        ("k3s vm {node}", "not a valid host name"),
    ],
)
def test_vm_name_that_cannot_be_derived_is_refused(template: str, why: str) -> None:
    with pytest.raises(BadValue, match=why):
        vm_name(template, "pve")


@pytest.mark.parametrize("text", ["rebuild", "replace", "Replace"])
def test_stopped_vm_accepts_the_name_of_the_command_and_its_older_name(text):
    (key,) = (key for key in KEYS if key.name == "STOPPED_VM")

    assert key.parse(text) is StoppedVm.REPLACE


@pytest.mark.parametrize("text", ["192.0.2.1", f"{'a' * 40}.{'b' * 40}"], ids=["address", "too-long"])
def test_vm_name_of_valid_labels_must_also_be_a_host_name(text):
    with pytest.raises(BadValue) as refused:
        dns_name(text)

    assert refused.value.why == "it is not a valid host name"
