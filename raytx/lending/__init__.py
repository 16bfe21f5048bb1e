"""Lends one database transaction to an app's code, which believes that it has its own.

docs/contributing/lending.md follows an example through the modules.

The package `raytx-web` contains this folder too, as `raytx_web.lending`. Its modules therefore use
relative imports, and import only `hazards` from raytx. Both copies may be loaded in one process,
so a hook must pass every call on unless its own copy has a loan.
"""
