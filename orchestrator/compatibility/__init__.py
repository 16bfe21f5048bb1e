"""Code that only the programs of earlier releases need. Each module names its releases.

Their import paths are in `raytx/old_names.py`, which must be loaded before this package.
"""
