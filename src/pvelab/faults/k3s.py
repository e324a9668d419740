"""Faults of the k3s cluster: stale members, tokens, servers and the API."""

from __future__ import annotations

import secrets
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Literal

from pvelab.catalogue import Catalogue, UnknownChoice
from pvelab.faults import primitives
from pvelab.guest.defects import ALL
from pvelab.k3s.cluster import EVICTION_S
from pvelab.k3s.etcd import Member
from pvelab.k3s.settings import DATA_FOLDER
from pvelab.kubernetes import kube_nodes
from pvelab.kubernetes.kube_objects import Document
from pvelab.kubernetes.kube_pods import LIVE_OWNER, new_pod, run_on

if TYPE_CHECKING:
    from pvelab.k3s.etcd import Etcd
    from pvelab.site import Site

FAULTS = Catalogue("fault")
OTHER_SERVER = "k3s-other"
LOST_REMOVAL_S = 7.0
TOKENS = ("foreign", "rotated", "missing")
PODS = ("plain", "bare", "scratch", "budget", "local-path", "stuck")


@FAULTS.add("pod-on")
def pod_on(site: Site, node: str, kind: str = "plain", pod: str = "web-0", replaced: int = 1) -> None:
    """A user's pod runs on a k3s node, in the default namespace.

    kind: plain (owned by a ReplicaSet), bare (no controller, so drain needs --force), scratch (has an emptyDir), budget
    (a disruption budget forbids its eviction), local-path (owned by a StatefulSet, with the volume POD-data on the
    node's disk), stuck (a finalizer prevents its deletion). With replaced=0, deleting it stands for deleting its app.
    """
    store = site.first_cluster().store
    found = store.find("nodes", node)
    if kind not in PODS:
        raise UnknownChoice(f"kind={kind}: give {', '.join(PODS)}")
    if found is None:
        names = [one["metadata"]["name"] for one in store.list("nodes")]
        raise UnknownChoice(f"no Node {node!r}; there are: {', '.join(names)}")
    if store.find("pods", pod, "default"):
        raise UnknownChoice(f"there is a pod {pod} already: give pod=another name")
    owner = {"bare": "", "local-path": "StatefulSet"}.get(kind, "ReplicaSet")
    document = new_pod(pod, "default", owner, f"{pod}-owner" if owner else "")
    for reference in document["metadata"].get("ownerReferences", []) if replaced else ():
        reference["uid"] = LIVE_OWNER
    run_on(document, found, site.clock.now())
    if kind == "scratch":
        document["spec"]["volumes"] = [{"name": "scratch", "emptyDir": {}}]
    elif kind == "stuck":
        document["metadata"]["finalizers"] = ["example.com/hold"]
    elif kind == "local-path":
        claim = f"{pod}-data"
        document["spec"]["volumes"] = [{"name": "data", "persistentVolumeClaim": {"claimName": claim}}]
        store.create("persistentvolumes", _local_volume(node, claim))
    elif kind == "budget":
        store.create("poddisruptionbudgets", _budget(pod, document["metadata"]["labels"]))
    store.create("pods", document)


def _budget(name: str, labels: dict[str, str]) -> Document:
    """Build a disruption budget that allows no eviction of the pods with these labels."""
    return {
        "apiVersion": "policy/v1",
        "kind": "PodDisruptionBudget",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"minAvailable": 1, "selector": {"matchLabels": labels}},
        "status": {"currentHealthy": 1, "desiredHealthy": 1, "disruptionsAllowed": 0, "expectedPods": 1},
    }


def _local_volume(node: str, claim: str) -> Document:
    """Build a volume on the named node as older releases of k3s did, whose directory appears when it is mounted."""
    here = {"key": "kubernetes.io/hostname", "operator": "In", "values": [node]}
    return {
        "apiVersion": "v1",
        "kind": "PersistentVolume",
        "metadata": {"name": f"pvc-{claim}"},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "capacity": {"storage": "5Gi"},
            "claimRef": {"kind": "PersistentVolumeClaim", "namespace": "default", "name": claim},
            "hostPath": {"path": f"/var/lib/rancher/k3s/storage/pvc-{claim}", "type": "DirectoryOrCreate"},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [here]}]}},
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": "local-path",
        },
        "status": {"phase": "Bound"},
    }


@FAULTS.add("node-password")
def node_password(site: Site, node: str) -> None:
    """A node password Secret is left over from a k3s node and a disk that no longer exist."""
    store, name = site.first_cluster().store, kube_nodes.secret_name(node)
    if store.find("nodes", node) or store.find("secrets", name, kube_nodes.SECRETS):
        raise UnknownChoice(f"there is a Node {node} or its password already")
    store.create("secrets", kube_nodes.password_secret(node, secrets.token_hex(16)))

    def repair() -> None:
        if store.find("secrets", name, kube_nodes.SECRETS) and not store.find("nodes", node):
            store.delete("secrets", name, kube_nodes.SECRETS)

    site.repairs.append(repair)


@FAULTS.add("ghost-member")
def ghost_member(site: Site, node: str, up: int = 0, ending: str = "") -> None:
    """etcd has a voter without a k3s node, which still counts for quorum. Its machine is gone too, unless up=1.

    ending: the suffix of the member name, which in k3s is eight hexadecimal digits.
    """
    _add_member(site, _etcd(site), node, ending).is_up = bool(int(up))


@FAULTS.add("learner")
def learner(site: Site, node: str = "k3s-halfway", for_ever: int = 0) -> None:
    """etcd has a learner that makes no progress. k3s removes it after 5 minutes, or never with for_ever=1."""
    cluster, etcd = site.first_cluster(), _etcd(site)
    member = _add_member(site, etcd, node)
    member.is_learner = True
    if not int(for_ever):
        cluster.timer.after(EVICTION_S, partial(_take_out, etcd, member))


def _etcd(site: Site) -> Etcd:
    if not site.first_cluster().has_etcd:
        raise UnknownChoice("the cluster is on SQLite and has no etcd")
    return site.first_cluster().etcd


def _add_member(site: Site, etcd: Etcd, node: str, ending: str = "") -> Member:
    member = Member(f"{node}-{ending or secrets.token_hex(4)}", site.network.outside(200), is_up=False)
    etcd.members.append(member)
    site.repairs.append(partial(_take_out, etcd, member))
    return member


def _take_out(etcd: Etcd, member: Member) -> None:
    if member in etcd.members:
        etcd.members.remove(member)


@FAULTS.add("server-token")
def server_token(site: Site, how: Literal["foreign", "rotated", "missing"], machine: str = ALL) -> None:
    """The token files of a k3s server contain another cluster's token (foreign) or an old password, or are missing."""
    if how not in TOKENS:
        raise UnknownChoice(f"how={how}: give {', '.join(TOKENS)}")
    tokens = site.first_cluster().tokens
    texts = {
        "foreign": f"K10{secrets.token_hex(32)}::server:{secrets.token_hex(16)}\n",
        "rotated": f"{tokens.full('server:' + secrets.token_hex(16))}\n",
    }
    path = f"{DATA_FOLDER}/server/token"
    for name in _servers(site, machine):
        files = site.guest(name).files
        held = files.read(path)
        if how == "missing":
            files.remove(path)
        else:
            files.provide(path, texts[how].encode(), mode=0o600)
        site.repairs.append(partial(files.provide, path, held, mode=0o600))


@FAULTS.add("kubernetes-api")
async def kubernetes_api(site: Site, machine: str = ALL, mode: Literal["refused", "hang"] = "refused") -> None:
    """Port 6443 of a k3s server refuses connections, or they time out with mode=hang. k3s and SSH keep running."""
    if mode not in ("refused", "hang"):
        raise UnknownChoice(f"mode={mode}: give refused or hang")
    for name in _servers(site, machine):
        listener = site.guests.clusters.listener_at(site.guest(name).address)
        if listener is None:
            raise UnknownChoice(f"{name} does not listen on 6443")
        await primitives.close_listener(site, listener, "hang" if mode == "hang" else "refused")


@FAULTS.add("other-cluster")
async def other_cluster(site: Site) -> None:
    """Another external server, k3s-other at 127.X.3.90, runs a separate cluster with its own CA."""
    own = site.outside_server(1)
    spec = replace(own, address=site.network.outside(90), hostname=OTHER_SERVER, datastore="etcd", config="")
    site.guests.start_existing(spec)
    await site.clock.sleep(20.0)
    await site.guests.settled()
    site.repairs.append(partial(site.guests.existing_off, OTHER_SERVER))


@FAULTS.add("lost-removal")
def lost_removal(site: Site) -> None:
    """A removed etcd member comes back if a server stops within 7 s of the removal, as in k3s before autumn 2025."""
    cluster = site.first_cluster()
    cluster.forgets_removals_s = LOST_REMOVAL_S
    site.repairs.append(lambda: setattr(cluster, "forgets_removals_s", 0.0))


@FAULTS.add("restore-anywhere")
def restore_anywhere(site: Site) -> None:
    """A snapshot can be restored at a new address, as the documentation of current k3s releases says."""
    for cluster in site.guests.clusters.by_hash.values():
        cluster.restore_needs_old_address = False
        site.repairs.append(partial(setattr, cluster, "restore_needs_old_address", True))


@FAULTS.add("reset-race")
def reset_race(site: Site, times: int = 1) -> None:
    """The next restores of a snapshot end with "tls: internal error", as a race in k3s sometimes makes them."""
    cluster = site.first_cluster()
    cluster.reset_races = int(times)
    site.repairs.append(partial(setattr, cluster, "reset_races", 0))


def _servers(site: Site, machine: str) -> list[str]:
    servers = [server.node_name for server in site.first_cluster().servers.values()]
    if machine != ALL and machine not in servers:
        raise UnknownChoice(f"no k3s server {machine!r} runs; there are: {', '.join(servers)}")
    return servers if machine == ALL else [machine]
