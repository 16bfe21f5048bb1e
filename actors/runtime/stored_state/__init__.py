"""A service's state as its handlers see it, and the store that keeps it."""
