"""The charts that k3s installs by Jobs in kube-system, and which of them are not installed yet."""

from __future__ import annotations

from homelab.k3s_manager.cluster.parsers import Document
from homelab.k3s_manager.cluster.server import K3sServer

JOB = "helm-install-"
TRAEFIK = "traefik"


def is_wanted(server: K3sServer, chart: str) -> bool:
    """Does k3s install this chart?"""
    return f"{JOB}{chart}" in map(_name, _install_jobs(server))


def uninstalled(server: K3sServer) -> tuple[str, ...]:
    """The Jobs that have yet to install a chart."""
    return tuple(_name(job) for job in _install_jobs(server) if not _is_complete(job))


def _install_jobs(server: K3sServer) -> list[Document]:
    return [job for job in server.objects("jobs", "-n", "kube-system") if _name(job).startswith(JOB)]


def _is_complete(job: Document) -> bool:
    conditions = job.get("status", {}).get("conditions") or ()
    return any(one.get("type") == "Complete" and one.get("status") == "True" for one in conditions)


def _name(document: Document) -> str:
    return str(document["metadata"]["name"])
