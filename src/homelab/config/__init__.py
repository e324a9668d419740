"""Turns `.env` and the environment into a Config, or raises ConfigError with every problem.

keys.py has the table of all keys.
"""

from homelab.config.env_file import example
from homelab.config.loader import (
    build_from_values,
    choose_new_env_path,
    file_id,
    is_default_file,
    load,
    load_message_config,
    load_without_file,
    name_setup,
    skip_foreign_file,
)
from homelab.config.node_names import with_request

__all__ = [
    "build_from_values",
    "choose_new_env_path",
    "example",
    "file_id",
    "is_default_file",
    "load",
    "load_message_config",
    "load_without_file",
    "name_setup",
    "skip_foreign_file",
    "with_request",
]
