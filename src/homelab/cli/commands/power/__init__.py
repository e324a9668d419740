"""The commands `stop`, `start` and `restart`."""
