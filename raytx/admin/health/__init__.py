"""Detects a deployment's problems, and recommends remedies; begin with `diagnosis`."""
