"""Both checkers pass with locks, and fail for the same load without them."""

from __future__ import annotations

import pytest

from integration.load_command import raytx
from raytx.application.app import load_app
from raytx.checkers.serial_replay import replay_serially
from raytx.loadgen.checker.report import Invariant
from raytx.loadgen.checker.stores import open_stores
from raytx.loadgen.results.schema import LoadResult


@pytest.mark.parametrize(("name", "is_isolated"), [("app", True), ("compensating_app", False)])
def test_list_appends_are_serializable_only_with_locks(postgres_url, name, is_isolated):
    path = f"raytx.checkers.list_append:{name}"
    load = ["--workload", "append", "--orders", 300, "--concurrency", 32, "--in-process"]
    ended = raytx("load", "--data", postgres_url, "--app", path, *load, "--json")
    assert ended.stdout, ended.stderr
    result = LoadResult.model_validate_json(ended.stdout)
    assert result.ok == is_isolated
    assert (Invariant.ACYCLIC not in result.history["findings"]) == is_isolated
    assert result.history["counts"]["list_transactions"] == 300
    app = load_app(path)
    with open_stores(postgres_url, app) as stores:
        replayed = replay_serially(
            app,
            stores.log.records,
            lambda ids: [row for ledger in stores.ledgers.values() for row in ledger.rows_of(ids)],
            states={service: ledger.state() for service, ledger in stores.ledgers.items()},
            services=app.by_service,
        )
    assert (not replayed.differences) is is_isolated
    assert (replayed.counts["transactions"] == result.committed) is is_isolated
