"""Helpers that test_restore_small_home.py shares with other tests."""

from support.scenarios.saved_home import SavedHome

ONE_NODE = {"NODE_ENABLED_2": "0", "NODE_ENABLED_3": "0"}


def with_etcd(lab, homelab):
    lab.reset("bare")
    home = SavedHome(lab, homelab, **ONE_NODE)
    assert home("create-cluster").exit_code == 0
    return home
