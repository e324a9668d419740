"""The off-site copy of the nightly archives, the cluster's state and the settings.

`access` reaches the repository, `copies` shows its archives beside the local ones, `expiry` says what goes, and
`sending` is the step of a scheduled run.
"""
