"""Runs and watches a service for `raytx test`, the test benches and load runs."""
