"""Tests a VM's network from the inside, and manages the keepalived that holds the virtual IP."""
