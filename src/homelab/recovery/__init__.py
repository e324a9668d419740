"""Tells the owner how to get lost machines back. It changes nothing.

`missing_machines` finds what is gone, `remains` what is left, `ranking` the best way, and `advice` words it.
"""
