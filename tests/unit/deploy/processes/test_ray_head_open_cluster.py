"""A deployment shows a warning if its cluster is open to everyone."""

from __future__ import annotations

import msgspec
import pytest

from raytx.cli import output
from raytx.deploy.processes.ray_head import warnings_of
from raytx.storage.place import DIRECTORY_SCHEMA, DeploymentRecord, stopped
from raytx.storage.processes import this_process


@pytest.mark.parametrize(
    "address", ["127.0.0.1:6379", "127.0.1.1:6379", "localhost:6379", "[::1]:6379"]
)
def test_a_cluster_on_loopback_causes_no_warning(address: str) -> None:
    assert warnings_of(address, with_token=False) == []


@pytest.mark.parametrize(
    "address", ["10.0.0.7:6379", "ray.example.org:6379", "[2001:db8::1]:6379", "auto"]
)
def test_a_cluster_on_another_address_needs_a_token(address: str) -> None:
    assert warnings_of(address, with_token=True) == []
    (warning,) = warnings_of(address, with_token=False)
    assert address in warning
    assert "RAY_AUTH_MODE=token" in warning


def test_up_and_status_show_the_warning() -> None:
    (warning,) = warnings_of("10.0.0.7:6379", with_token=False)
    record = DeploymentRecord(
        DIRECTORY_SCHEMA,
        protocol=1,
        state="serving",
        namespace="ns",
        run="run",
        app="app",
        app_path=[],
        settings={},
        owner=this_process(),
        keeper=True,
        services=["a"],
        shards=1,
        address="10.0.0.7:6379",
        warnings=[warning],
    )
    assert f"warning     {warning}" in output.deployment_text(record, "data").plain
    assert output.deployment_json(record, "data")["warnings"] == [warning]
    assert stopped(record).warnings == []
    older = msgspec.json.decode(msgspec.json.encode(record))
    # Simulate a record that an older release wrote.
    del older["warnings"]
    assert msgspec.convert(older, DeploymentRecord).warnings == []
