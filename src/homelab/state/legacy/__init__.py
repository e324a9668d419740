"""Converts state that earlier versions of homelab stored into its current form.

Single-disk VMs are the exception. They have to be modified, which vm_manager/rebuild/single_disk.py does.
"""
