"""Starts a deployment's processes, relays their output, and cleans up after them."""
