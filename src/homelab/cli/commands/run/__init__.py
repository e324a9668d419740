"""The default command: the workflow in main.py and the tasks that follow it."""
