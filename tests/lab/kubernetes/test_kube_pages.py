"""The Kubernetes API returns a long list in pages."""

import json

from pvelab.lab import Lab


def test_pages_of_a_list_add_up_to_the_whole_list(lab: Lab) -> None:
    lab.reset("fresh")

    def get(query: str) -> dict:
        return json.loads(lab.shell("k3s-server", f"k3s kubectl get --raw '/api/v1/namespaces?{query}'"))

    first = get("limit=3")
    second = get(f"limit=3&continue={first['metadata']['continue']}")

    assert first["items"] + second["items"] == get("")["items"]
    assert (len(first["items"]), "continue" in second["metadata"]) == (3, False)
