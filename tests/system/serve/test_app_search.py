"""The tests of `app.py` that need processes, sockets or real time."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

import pytest
from msgspec.structs import replace

from raytx import DefiniteError, TransactionQuery
from unit.serve.app_search_fixtures import (
    ANN,
    LABELS,
    OF_ANN,
    client,  # noqa: F401 - a fixture
)


def test_the_client_pages_through_the_transactions_of_a_label(client) -> None:
    query = TransactionQuery(labels={"customer": ANN}, limit=2)
    first = client.transactions(query).answer()
    second = client.transactions(replace(query, after=first[-1].transaction)).answer()
    assert [one.transaction for one in first + second] == OF_ANN
    assert first[0].labels == dict(LABELS)
    assert len(client.transactions().answer()) == 5
    with pytest.raises(DefiniteError, match="did you mean place_order"):
        client.transactions(TransactionQuery(saga="place_ordr")).answer()
