"""Compares the VMs with `.env` and applies the differences. Each kind of setting has one module."""
