"""The simulated operators, senders of events and readers that use a cluster."""
