"""Benchmarks whose databases are a network's round trip away: `versus_dbos` and `versus_release`.

`on_raytx` also runs under the release that is compared, so it and the modules that it imports use
nothing else from `benchmarks`, and nothing from raytx that has moved.
"""
