"""What a scheduled run prints and sends."""
