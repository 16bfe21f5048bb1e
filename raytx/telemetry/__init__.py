"""Telemetry: the event log, metrics, tracing, and the watchdog that kills stuck processes."""
