"""Clients of earlier releases can attach, although they reject settings that they do not know."""

from __future__ import annotations

from pathlib import Path

from raytx import Settings
from raytx.deploy.connection.attachment import attach
from raytx.orchestrator.storage.place import split_settings
from system.deploy.small_deployment import SmallDeployment

# The settings that commit bc56c65 knows.
KNOWN = {
    "shards",
    "open_transactions_max",
    "in_doubt_after_ms",
    "retention_ms",
    "quarantine_after",
    "repeats_per_s",
    "repeats_percent",
    "breaker_failures",
    "breaker_silent_ms",
    "breaker_probe_ms",
    "outside_calls_max",
    "stuck_after_ms",
    "transport",
    "log_level",
    "metrics_ms",
    "store_resource",
    "shard_resource",
    "tracing",
    "faults",
}


def test_new_settings_are_stored_apart_from_the_settings_that_old_clients_read(
    tmp_path: Path,
) -> None:
    settings = Settings(apply_wait_ms=7, retention_ms=9_000)
    deployment = SmallDeployment(tmp_path / "data", 1, **split_settings(settings))
    try:
        record = deployment.directory.record()
        assert record is not None
        assert record.settings.keys() == KNOWN
        assert attach(deployment.directory.path).settings == settings
        assert Settings(**deployment.directory.settings()) == settings
    finally:
        deployment.stop()
