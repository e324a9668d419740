"""Programs and files on other machines, over SSH."""
