"""An applied outcome is visible to plain SQL on a `SqlService`'s tables, in another session."""

from __future__ import annotations

import pytest

from integration.shop import running
from polling import WAIT_S
from raytx import Settings
from sql_example import FILES, own_tables

STOCK = 1_000_000


@pytest.mark.needs_ray
def test_plain_sql_sees_each_commit_at_once(head, postgres_url):
    # The wait is long enough not to time out on a busy machine.
    settings = Settings(apply_wait_ms=30_000)
    with (
        own_tables(postgres_url, FILES["stock.sql"]) as (data, other),
        running(data, "warehouse:app", settings) as client,
    ):
        for sold in range(1, 101):
            outcome = client.submit("sale", {"sku": "screw", "quantity": 1}).outcome(WAIT_S)
            row = other.execute("SELECT available, held FROM stock WHERE sku = 'screw'").fetchone()
            assert outcome.committed is True
            assert outcome.applied is True
            assert row == (STOCK - sold, 0)
