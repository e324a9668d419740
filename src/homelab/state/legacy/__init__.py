"""Reads what earlier versions of homelab left, and turns it into what this version would have left.

VMs with one disk are the exception: they have to be changed, which vm_manager/rebuild/single_disk.py does.
"""
