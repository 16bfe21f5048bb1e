"""With several saga versions in flight, each transaction keeps its version across restarts.

`test_driver_versions.py` tests transactions whose version is not deployed.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from integration import versions_app
from integration.log_polling import found
from polling import WAIT_S, until
from raytx import Client, connect
from raytx.admin.audit.auditor import audit
from raytx.admin.timeline.history import timeline


@contextmanager
def running(data: Path, release: str) -> Iterator[Client]:
    """Yield a client of a deployment that is stopped even with open transactions."""
    client = connect(data, app=f"integration.versions_app:{release}", in_process=True)
    try:
        yield client
    finally:
        client._close_and_log(0)


def test_concurrent_saga_versions_each_finish_under_their_own_definition(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, occurred: Any
) -> None:
    monkeypatch.setattr("raytx.deploy.in_process.host.FINISH_S_MAX", 0)
    data = tmp_path / "data"
    gate = tmp_path / "gate"
    with running(data, "old") as client:
        client.submit("book", {"gate": str(gate)}, key="one")
        until(lambda: found(data, state="preparing"))
    with running(data, "both") as client:
        # This submit uses the newest version.
        client.submit("book", {"gate": str(gate), "colour": "red"}, key="two")
        until(lambda: len(found(data, state="preparing")) == 2)
    assert sorted((one.key, one.version) for one in found(data, state="open")) == [
        ("one", 1),
        ("two", 2),
    ]
    with running(data, "both") as client:
        gate.touch()
        outcomes = [client.lookup(key=key).outcome(WAIT_S) for key in ("one", "two")]
        assert [(outcome.committed, outcome.results) for outcome in outcomes] == [
            (True, {"text": {"what": "plain text"}}),
            (True, {"text": {"what": "red text"}, "cover": {"what": "red cover"}}),
        ]
        until(lambda: not found(data, state="open"))
    steps = {
        one.version: [
            step["step"]
            for step in timeline(data, versions_app.both, one.transaction).to_json()["steps"]
        ]
        for one in found(data)
    }
    assert steps == {1: ["text"], 2: ["text", "cover"]}
    assert audit(data, versions_app.both).ok
    occurred("deploy_with_open_transactions")
