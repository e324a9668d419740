"""Plans the move of a VM to another host, advises one, and says what a vacated host still has. It changes nothing."""
