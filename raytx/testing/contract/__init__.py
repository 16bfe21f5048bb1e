"""Checks that a service follows the protocol's rules for participants."""
