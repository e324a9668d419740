"""`homelab recover`: shows how to get lost VMs back, asks once, and performs the steps that the journal records."""
