"""The supervisor process and its Ray workers. No other part of `deploy` imports Ray."""
