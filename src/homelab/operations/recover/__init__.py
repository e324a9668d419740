"""`homelab recover`: shows a way back, asks once, and performs its acts from a record in the journal."""
