"""The simulated clients, operators and readers that use a cluster."""
