"""The list of lasting conditions that `status`, `doctor`, runs and notifications share."""
