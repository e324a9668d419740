"""The shell, core utilities and file system of an emulated machine."""
