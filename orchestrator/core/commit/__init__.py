"""The commit protocol: prepare the steps, decide once, then finish every step.

The docstring of the package `core` follows one order through these modules.
"""
