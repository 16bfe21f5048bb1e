"""Puts an app's real databases under the simulator; begin with `real_databases`."""
