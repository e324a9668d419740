"""Read-only checks that run before a VM is created. They report all problems at once, each with its cure."""
