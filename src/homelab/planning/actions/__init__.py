"""Chooses the action for each VM separately. The planner then applies the rules that concern several VMs."""
