"""Runs a deployment's log, shards and services in the caller's process, without Ray.

The actors are the classes that Ray runs. Like the simulator, this package only gives each of them
another `Process`, so no protocol code knows the mode.
"""
