"""The k3s flags in K3S_SERVER_ARGS and K3S_AGENT_ARGS."""

import re
import shlex
from collections.abc import Mapping
from types import MappingProxyType
from typing import NamedTuple

SHORT_NAMES: Mapping[str, str] = MappingProxyType(
    {"c": "config", "d": "data-dir", "i": "node-ip", "o": "write-kubeconfig", "s": "server", "t": "token"}
)
NETWORK_FLAGS = frozenset({"cluster-cidr", "cluster-dns", "service-cidr"})
"""These have one value for each IP family."""
LIST_FLAGS = NETWORK_FLAGS | {"airgap-extra-registry", "disable", "node-label", "node-taint", "tls-san"}
FETCHED_BY_AGENTS = frozenset(
    {
        "disable-kube-proxy",
        "disable-network-policy",
        "egress-selector-mode",
        "embedded-registry",
        "flannel-external-ip",
        "flannel-ipv6-masq",
        "supervisor-metrics",
        "system-default-registry",
    }
)
"""The server flags that an agent fetches only when it starts."""
SECRET_NAME = re.compile(r"(secret-?key|access-?key|-secret|token|password|vpn-auth|datastore-endpoint)$")
COMPONENTS: Mapping[str, str] = MappingProxyType(
    {
        "coredns": "CoreDNS, so pods cannot resolve names until you install another DNS server",
        "gateway-api-crd": "the chart with which k3s 1.37 and later manage the CRDs of the Gateway API",
        "local-storage": "the local-path provisioner and its StorageClass, so no new local-path volumes are created",
        "metrics-server": "metrics-server, so kubectl top and autoscaling stop working",
        "runtimes": "the RuntimeClasses of k3s, so pods that use one cannot start",
        "servicelb": (
            "ServiceLB, so LoadBalancer services are unreachable until you install another load balancer. "
            "Your apps then no longer answer at the virtual IP or at a VM's address, "
            "so point their DNS names at their new addresses"
        ),
        "traefik": "Traefik and its CRDs, so Ingresses stop working and IngressRoutes are deleted",
    }
)
"""The packaged components that --disable accepts, each with what it uninstalls."""


def is_repeatable(name: str) -> bool:
    return name in LIST_FLAGS or name.endswith("-arg")


class Flag(NamedTuple):
    """One use of a k3s flag. A switch has the value `true` or `false`. `str` and `repr` mask a secret."""

    name: str
    value: str

    @property
    def secret(self) -> str:
        """The part of the value that must not be shown, or an empty string."""
        # A flag such as --kubelet-arg has another flag as its value, whose name is the one that counts.
        name, _, value = self.value.partition("=") if self.name.endswith("-arg") else (self.name, "", self.value)
        # The value of etcd-s3-config-secret is only the name of a Kubernetes Secret.
        return value if SECRET_NAME.search(name) and name != "etcd-s3-config-secret" else ""

    def __str__(self) -> str:
        if self.value == "true":
            return f"--{self.name}"
        if self.secret:
            return f"--{self.name}={self.value.removesuffix(self.secret)}***"
        return f"--{self.name}={shlex.quote(self.value)}"

    def __repr__(self) -> str:
        return str(self)


Flags = tuple[Flag, ...]
