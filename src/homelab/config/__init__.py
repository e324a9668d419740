"""Turns `.env` and the environment into a Config, or raises ConfigError with every problem.

keys.py has the table of all keys.
"""

from homelab.config.env_file import example
from homelab.config.loader import file_id, is_found_by_itself, load, messages, path_for_new, without_file
from homelab.config.node_names import with_request

__all__ = [
    "example",
    "file_id",
    "is_found_by_itself",
    "load",
    "messages",
    "path_for_new",
    "with_request",
    "without_file",
]
