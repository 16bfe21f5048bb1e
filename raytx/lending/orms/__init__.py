"""Makes the connections, sessions and caches of ORMs follow a loan."""
