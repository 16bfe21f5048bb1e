"""A client inside one of a deployment's own actors does not keep the deployment alive."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from app_folders import in_own_folder
from polling import WAIT_S
from raytx import connect
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.processes import is_alive, wait_for_exit
from signals import send_signal


@pytest.mark.needs_ray
def test_an_embedded_deployment_stops_even_if_a_handler_has_a_client_open(
    tmp_path: Path, monkeypatch
) -> None:
    app = in_own_folder("integration.renewals:app", tmp_path, monkeypatch)
    with connect(tmp_path / "data", app=app) as client:
        client.submit("renew", {"data": str(tmp_path / "data"), "month": 1}).outcome(WAIT_S)
        assert wait_until_finished(client.deployment.place, WAIT_S)
        assert client.lookup(key="month-2").outcome(WAIT_S).committed
    supervisor = client.deployment.record.owner
    still_runs = is_alive(supervisor)
    if still_runs:
        send_signal(supervisor, signal.SIGTERM)
        wait_for_exit(supervisor, 60)
    assert not still_runs
