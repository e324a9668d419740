"""The workflows behind the commands that disrupt a cluster. `runner.py` has the steps that they share."""
