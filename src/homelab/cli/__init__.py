"""Parses the command line, asks questions, runs a command and returns the exit code."""
