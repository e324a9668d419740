"""One module or package for each command. In a package, the entry point is in command.py.

Each command has `add_arguments(parser)`, `run(args, app) -> int`, and a row in `homelab.cli.command_table`.
"""
