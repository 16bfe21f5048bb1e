"""With several saga versions in flight, each transaction keeps its version across restarts.

`test_driver_versions.py` tests transactions whose version is not deployed.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from integration import versions_app
from integration.log_polling import found
from integration.shop import running
from polling import WAIT_S, until
from raytx.admin.audit.auditor import audit
from raytx.admin.timeline.history import timeline


@pytest.mark.needs_ray
def test_concurrent_saga_versions_each_finish_under_their_own_definition(
    head: None, tmp_path: Path, occurred: Any
) -> None:
    data = tmp_path / "data"
    gate = tmp_path / "gate"
    with running(data, "integration.versions_app:old") as client:
        client.submit("book", {"gate": str(gate)}, key="one")
        until(lambda: found(data, state="preparing"))
    with running(data, "integration.versions_app:both") as client:
        # This submit uses the newest version.
        client.submit("book", {"gate": str(gate), "colour": "red"}, key="two")
        until(lambda: len(found(data, state="preparing")) == 2)
    assert sorted((one.key, one.version) for one in found(data, state="open")) == [
        ("one", 1),
        ("two", 2),
    ]
    with running(data, "integration.versions_app:both") as client:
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
