"""Every error of an `Operator` is a `RaytxError`, and names the argument that is at fault."""

from __future__ import annotations

import pickle
import uuid
from datetime import timedelta

import pytest

from raytx import IndefiniteError, Operator, RaytxError, RetryPolicy
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.tables import StoreError

on_sqlite = pytest.mark.parametrize("data", ["sqlite"], indirect=True)


@on_sqlite
def test_a_wrong_argument_is_named(client, data) -> None:
    operator = Operator(client)
    for field, base, call in (
        ("selection", TypeError, lambda: operator.cancel([4711], who="ann")),
        ("selection", TypeError, lambda: operator.forget(None, who="ann")),
        (
            "transaction",
            TypeError,
            lambda: operator.resolve(uuid.uuid4(), "a", who="b", reason="c"),
        ),
        ("flow", TypeError, lambda: operator.pause(flow=["walk_in"], who="ann", reason="test")),
        ("schedule", TypeError, lambda: operator.catch_up(None, who="ann")),
        ("limit", TypeError, lambda: operator.acts(limit="20")),
        ("timeout_s", TypeError, lambda: Operator(client, timedelta(seconds=5))),
        ("reason", RaytxError, lambda: operator.resolve("k", "a", who="ann", reason=None)),
        ("who", RaytxError, lambda: operator.retry([], who="")),
        ("backoff_ms", ValueError, lambda: RetryPolicy(backoff_ms=0)),
    ):
        with pytest.raises(RaytxError) as caught:
            call()
        assert (caught.value.field, isinstance(caught.value, base)) == (field, True)


@on_sqlite
def test_a_database_that_fails_during_a_read_is_unreachable(client, data, monkeypatch) -> None:
    def fail(*_):
        raise StoreError("the connection was lost")

    monkeypatch.setattr(LogReader, "named", fail)
    with pytest.raises(IndefiniteError, match=r"E_UNREACHABLE.*the connection was lost") as caught:
        Operator(client).cancel(["order-1"], who="ann")
    assert isinstance(caught.value, OSError)
    assert vars(pickle.loads(pickle.dumps(caught.value))) == vars(caught.value)
