"""A stocked deployment of the shop that ships with raytx, and orders for it."""

from __future__ import annotations

import itertools
import signal
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

from polling import WAIT_S
from raytx import Settings, connect
from raytx.admin.audit.auditor import audit
from raytx.client.client import Client
from raytx.orchestrator.transaction_log.reader import wait_until_finished
from raytx.storage.data_directory import DataDirectory
from signals import send_signal

APP = "raytx.actors.shop:app"
STOCK = 1_000_000
CREDIT = 1_000_000_000
# An account with 10 pounds
POOR = "12748"
REST_S = 5
_NUMBERS = itertools.count(1)


def order(
    order_id: str | None = None,
    *,
    quantity: int = 2,
    sku: str = "85123A",
    account: str = "13047",
    **more: Any,
) -> dict[str, Any]:
    """A valid order with a single line costing 2.55 pounds."""
    made = {
        "order_id": order_id or f"order-{next(_NUMBERS)}",
        "customer": account,
        "lines": [{"sku": sku, "quantity": quantity, "unit_price_minor": 255}],
        "amount_minor": quantity * 255,
        "currency": "GBP",
        "card_token": "tok_visa",
        "address": {
            "name": "A. Buyer",
            "street": "1 High Street",
            "city": "London",
            "country": "United Kingdom",
        },
        "email": "buyer@example.org",
    }
    return made | more


@contextmanager
def running(data: Path, app: str, settings: Settings | None = None) -> Iterator[Client]:
    """Yield a client of a deployment on this session's Ray; it is stopped even with open orders."""
    from raytx.deploy.supervisor.deployment import start_deployment  # noqa: PLC0415 - Ray takes a second to import

    deployment = start_deployment(data, app, settings)
    try:
        with connect(data) as client:
            yield client
    finally:
        deployment.stop()


def kill_actors(client: Client, *names: str) -> None:
    """Kill the processes of these actors with SIGKILL."""
    pids = {status["name"]: status["pid"] for status in client.deployment.statuses()}
    for name in names:
        send_signal(pids[name], signal.SIGKILL)


class Shop:
    """A client with helpers for inspecting and controlling its deployment."""

    def __init__(self, client: Client, ending: ExitStack) -> None:
        self.client = client
        self.deployment = client.deployment
        self._ending = ending

    def close(self) -> None:
        wait_until_finished(DataDirectory(self.deployment.data_dir), REST_S)
        self._ending.close()

    def statuses(self) -> list[dict[str, Any]]:
        return self.deployment.statuses()

    def kill(self, role: str) -> int:
        """Kill the process of a role with SIGKILL; returns its pid."""
        (pid,) = [s["pid"] for s in self.statuses() if s["role"] == role]
        send_signal(pid, signal.SIGKILL)
        return pid

    def audit(self) -> dict[str, Any]:
        """Audit repeatedly until all transactions have ended; every audit must pass.

        It polls, because no event signals the end of a transaction.
        """
        end_s = time.monotonic() + WAIT_S
        while True:
            report = audit(self.deployment.place.data, self.deployment.app).to_json()
            assert report["ok"], report
            if report["open"] == 0:
                return report
            assert time.monotonic() < end_s, report
            time.sleep(0.05)


def open_shop(
    data: Path,
    settings: Settings,
    *,
    stock: int = STOCK,
    credit: int = CREDIT,
    app: str = APP,
    in_process: bool = False,
) -> Shop:
    ending = ExitStack()
    client = ending.enter_context(
        connect(data, app=app, settings=settings, in_process=True)
        if in_process
        else running(data, app, settings)
    )
    books = {
        "stock": [{"sku": "85123A", "quantity": stock}, {"sku": "22423", "quantity": stock}],
        "accounts": [
            {"account": "13047", "amount_minor": credit},
            {"account": POOR, "amount_minor": 1_000},
        ],
    }
    assert client.submit("open_books", books, key="books").outcome(WAIT_S).committed
    return Shop(client, ending)
