"""Settings: `.env` and the environment -> settings.Config, or ConfigError with every problem.

keys.py is the table of all keys.
"""

from homelab.config.env_file import example
from homelab.config.names import with_request
from homelab.config.sources import file_id, is_found_by_itself, load, messages, path_for_new, without_file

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
