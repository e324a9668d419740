"""Listing pods page by page."""

import json
from types import SimpleNamespace

from homelab.clients.ssh.shell import CommandResult
from homelab.k3s_manager.cluster.server import K3sServer, stream_pods


def test_all_pages_are_read_and_the_pods_get_their_kind():
    pages = [{"metadata": {"continue": "a+b="}, "items": [{"n": 1}]}, {"metadata": {}, "items": [{"n": 2}]}]
    urls = []

    def run(argv, **_options):
        urls.append(argv[argv.index("--raw") + 1])
        text = json.dumps(pages.pop(0))
        return CommandResult(0, text, "", text.encode())

    pods = K3sServer(SimpleNamespace(run=run, where="server"), "").pods(
        namespace="web", field_selector="spec.nodeName=a"
    )

    assert pods == [{"kind": "Pod", "n": 1}, {"kind": "Pod", "n": 2}]
    first = "/api/v1/namespaces/web/pods?limit=500&fieldSelector=spec.nodeName%3Da"
    assert urls == [first, f"{first}&continue=a%2Bb%3D"]


def test_next_page_is_not_read_before_it_is_needed():
    pages = [{"metadata": {"continue": "a"}, "items": [{"n": 1}]}, {"items": [{"n": 2}]}]

    pods = stream_pods(lambda _: json.dumps(pages.pop(0)), "server")

    assert (next(pods)["n"], len(pages)) == (1, 1)
