"""k3s' Helm controller, as far as it decides how many pods Traefik has and how they are spread."""

from __future__ import annotations

import yaml

from pvelab.kubernetes.kube_objects import Document, ObjectStore, value_at

JOB_S = 15.0
"""How long the Helm job takes after a change of the values."""
_NAMESPACE = "kube-system"


def packaged_metadata(name: str) -> Document:
    """Return the metadata of an object that comes from the file of the same name in k3s' `manifests`."""
    return {"name": name, "namespace": _NAMESPACE, "annotations": {"objectset.rio.cattle.io/owner-name": name}}


def traefik_chart() -> Document:
    """Source: k3s, manifests/traefik.yaml."""
    spec = {"chart": "https://%{KUBERNETES_API}%/static/charts/traefik.tgz"}
    metadata = packaged_metadata("traefik")
    return {"apiVersion": "helm.cattle.io/v1", "kind": "HelmChart", "metadata": metadata, "spec": spec}


def upgrade_traefik(store: ObjectStore) -> None:
    """Apply the HelmChartConfig to Traefik's Deployment. With invalid YAML, the job fails and changes nothing."""
    config = store.find("helmchartconfigs", "traefik", _NAMESPACE)
    try:
        values = yaml.safe_load(value_at(config, "spec.valuesContent") or "")
    except (yaml.YAMLError, ValueError):
        return
    replicas = value_at(values, "deployment.replicas")
    pod_spec = {"topologySpreadConstraints": value_at(values, "topologySpreadConstraints") or []}
    spec = {"replicas": replicas if isinstance(replicas, int) else 1, "template": {"spec": pod_spec}}
    if store.find("deployments", "traefik", _NAMESPACE):
        store.change("deployments", "traefik", lambda held: held["spec"].update(spec), _NAMESPACE)
