"""What a scheduled run sends to the user (NOTIFY_URL) and to a monitoring service (PING_URL)."""
