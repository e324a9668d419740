"""Helpers for scenarios that restore a single-VM cluster."""

from support.scenarios.saved_home import SavedHome

ONE_NODE = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}


def with_etcd(lab, homelab):
    lab.reset("bare")
    home = SavedHome(lab, homelab, **ONE_NODE)
    assert home("create-cluster").exit_code == 0
    return home
