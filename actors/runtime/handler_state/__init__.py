"""`State`, as handlers see it, with its quantities and holds."""
