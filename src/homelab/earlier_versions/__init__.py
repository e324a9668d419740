"""Reads what earlier versions of homelab left, and turns it into what this version would have left.

A VM with one disk is no matter of reading: giving it a second one is work with guards, in vm_manager/one_disk.py.
"""
