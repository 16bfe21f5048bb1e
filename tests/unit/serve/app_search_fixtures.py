"""Shared by the tests of `app.py` in tests/unit and tests/system."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raytx import connect
from system.orchestrator.deploy.small_deployment import SmallDeployment
from unit.console.site import begun, transaction_id, usual_records, write_log

ANN = "ann+shop@example.org"
LABELS = (("api_token", "hunter2"), ("customer", ANN))
OF_ANN = [transaction_id(number) for number in (3, 1, 0)]


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    deployment = SmallDeployment(tmp_path_factory.mktemp("search") / "data")
    records = [
        replace(one, labels=LABELS) if hasattr(one, "labels") and one.transaction in OF_ANN else one
        for one in [*usual_records(), begun(4)]
    ]
    write_log(deployment.directory, records)
    with connect(deployment.directory.path) as found:
        yield found
    deployment.stop()
