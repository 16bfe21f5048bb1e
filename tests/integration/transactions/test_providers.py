"""`async def` handlers in a real deployment, calling a user-defined Ray actor."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
import ray

from integration.bank_app import NAMESPACE, SILENT, Bank
from integration.shop import running
from polling import WAIT_S, until
from raytx.admin.audit.auditor import audit
from signals import send_signal

APP = "integration.bank_app:app"


@pytest.mark.needs_ray
def test_the_records_of_an_external_bank_match_the_orders(head: None, tmp_path: Path) -> None:
    bank = ray.remote(Bank).options(name="bank", namespace=NAMESPACE, num_cpus=0).remote()

    def books():
        return ray.get(bank.books.remote())

    with running(tmp_path / "data", APP) as client:
        codes = [client.submit("charge", {"amount": n}).outcome(WAIT_S).code for n in (5, 500, 7)]
        assert codes == ["", "DECLINED", ""]
        until(lambda: books() == ({}, 12, []))
        # Kill the process while the bank holds the money and has not yet replied.
        lost = client.submit("charge", {"amount": SILENT}, deadline_ms=5_000)
        until(lambda: books()[0])
        (pid,) = [s["pid"] for s in client.deployment.statuses() if s["role"] == "cards"]
        send_signal(pid, signal.SIGKILL)
        assert not lost.outcome(WAIT_S).committed
        until(lambda: len(books()[2]) >= 2)
        assert books()[:2] == ({}, 12)
        until(
            lambda: audit(client.deployment.data_dir, client.deployment.app).to_json()["open"] == 0
        )
    ray.kill(bank)
