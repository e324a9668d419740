"""Finds the user's own CRDs of the Gateway API, which k3s overwrites from 1.37 on, even without Traefik.

Source: k3s, manifests/gateway-api-crd.yaml (takeOwnership). Older releases accept any name in --disable, and ignore it.
"""

from collections.abc import Sequence

from homelab.errors import Problem, join_hints, run_hint
from homelab.k3s_manager.cluster.parsers import KubeObject
from homelab.k3s_manager.cluster.server import K3sServer, parse_version
from homelab.k3s_manager.flags.args_file import list_flags
from homelab.model import K3sNode
from homelab.model.k3s_args import Flag
from homelab.runtime.invocation import command

SINCE = "v1.37"
GROUP = "gateway.networking.k8s.io"
COMPONENT = "gateway-api-crd"
K3S_CHARTS = ("traefik-crd", COMPONENT)


def will_install_crds(nodes: Sequence[K3sNode], goal: str) -> bool:
    """Check whether a server begins to install the CRDs on its way to `goal`."""
    return any(
        node.is_server
        and parse_version(node.version) < parse_version(SINCE) <= parse_version(goal)
        and Flag("disable", COMPONENT) not in list_flags(node.settings or {})
        for node in nodes
    )


def read_crds(server: K3sServer) -> list[KubeObject]:
    """Read only the CRDs of the Gateway API, because all of a cluster's CRDs can be many megabytes."""
    defined = server.kubectl("get", "customresourcedefinitions", "-o", "name").stdout.split()
    selectors = [f"metadata.name={name.partition('/')[2]}" for name in defined if name.endswith(f".{GROUP}")]
    return [
        crd
        for selector in selectors
        for crd in server.objects("customresourcedefinitions", "--field-selector", selector)
    ]


def check_crds(crds: Sequence[KubeObject], goal: str) -> tuple[Problem, ...]:
    """Return one problem that lists the CRDs which k3s has not installed, or none."""
    names = ", ".join(crd["metadata"]["name"] for crd in crds if not _is_from_k3s(crd))
    cure = join_hints(
        run_hint(f"To keep them, add `--disable {COMPONENT}` to K3S_SERVER_ARGS and run:", command()),
        "Give the flag to any server that is not a VM in .env too. Then run the upgrade again.",
    )
    return (Problem(f"k3s {goal} would overwrite your CRDs of the Gateway API", names, cure),) if names else ()


def _is_from_k3s(crd: KubeObject) -> bool:
    """Check whether one of k3s' charts has installed the CRD, and the user has not replaced it.

    Helm's annotations remain if the user applies the experimental channel over the standard one that k3s ships.
    """
    annotations = crd["metadata"].get("annotations") or {}
    return (
        annotations.get("meta.helm.sh/release-name") in K3S_CHARTS
        and annotations.get("meta.helm.sh/release-namespace") == "kube-system"
        and annotations.get(f"{GROUP}/channel") != "experimental"
    )
