"""Starts a deployment's processes and Ray head, relays their output, and cleans up."""
