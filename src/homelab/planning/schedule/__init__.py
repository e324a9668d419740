"""Decides what a scheduled run repairs, what it waits for and what it leaves alone."""
