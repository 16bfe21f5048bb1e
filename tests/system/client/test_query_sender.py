"""The tests of `query_sender.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import os

from raytx.client.client import Client
from raytx.errors import IndefiniteError
from unit.client.query_sender_fixtures import (
    Payment,
    client,  # noqa: F401 - a fixture
    payment,  # noqa: F401 - a fixture
)


def test_a_forked_process_sends_its_own_queries(client: Client, payment: Payment) -> None:
    payment.open.clear()
    handle = client.query("payment", "balance")
    if not (pid := os.fork()):
        try:
            handle.answer()
        except IndefiniteError:
            os._exit(7)
        finally:
            os._exit(1)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == 7
    client._connection.queries._loop.call_soon_threadsafe(payment.open.set)
    assert handle.answer() == {"of": "balance"}
