"""The loopback network: addresses, listeners, SSH, credentials and the log of requests."""
