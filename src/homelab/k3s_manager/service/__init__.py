"""Manages k3s on one machine: download, install, stop, and wait until it is Ready."""
