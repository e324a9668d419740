"""Chooses the action for one VM by itself. The planner then applies the rules that concern several VMs."""
