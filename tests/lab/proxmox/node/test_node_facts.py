"""The certificates of a node."""

from __future__ import annotations

from lab.lab_clients import api
from pvelab.lab import Lab


def test_certificates_are_the_clusters_and_the_nodes_own(lab: Lab) -> None:
    root, own = api(lab).nodes("pve1").certificates("info").get()
    assert (root["filename"], own["filename"]) == ("pve-root-ca.pem", "pve-ssl.pem")
    assert own["issuer"] == root["subject"]
    assert own["subject"].startswith("/OU=PVE Cluster Node/O=Proxmox Virtual Environment/CN=pve1.")
    assert ("pve1" in own["san"], root["san"], own["public-key-type"]) == (True, [], "id-ecPublicKey")
    (node,) = [one for one in api(lab).nodes.get() if one["node"] == "pve1"]
    assert own["fingerprint"] == node["ssl_fingerprint"]
