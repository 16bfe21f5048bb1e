"""Checks that a service follows the rules that the protocol has for every participant."""
