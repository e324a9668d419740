"""The nightly backups of the VMs that hold the data of apps.

They run by default on the hosts, so they must never harm a VM, a host or the owner's own backups. `nightly`
starts them and `supervision` follows and cancels them. `places`, `choice` and `retention` are the pure decisions.
"""
