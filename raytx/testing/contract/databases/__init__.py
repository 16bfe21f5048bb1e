"""The harnesses of services that have a database or a web app; begin with `lane_harness`."""
