"""`raytx top` and `raytx watch` against a running deployment."""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from typer.testing import CliRunner

from integration.shop import POOR, Shop, order
from polling import WAIT_S
from raytx.cli.main import cli
from raytx.cli.top import frame, view
from raytx.orchestrator.transaction_log.reader import LogFollower, TransactionQuery
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.wire.statuses import read_statuses


def test_top_shows_current_activity(shop: Shop) -> None:
    before = shop.statuses()
    outcomes = [shop.client.submit("place_order", order()) for _ in range(20)]
    assert all(one.outcome(WAIT_S).committed for one in outcomes)
    assert (
        not shop.client.submit("place_order", order(account=POOR, quantity=4))
        .outcome(WAIT_S)
        .committed
    )
    after = shop.statuses()
    found = frame(read_statuses(before), read_statuses(after))
    then, now = (
        [one["figures"]["at_ms"] for one in read if one["role"] == "orchestrator"]
        for read in (before, after)
    )
    rates = found["totals"]
    (shard_ms,) = [end - begin for begin, end in zip(then, now, strict=True)]
    assert rates["committed_per_s"] * shard_ms / 1_000 == pytest.approx(20)
    # The actors answer at different times
    assert found["seconds"] * 1_000 >= shard_ms
    assert rates["aborted_per_s"] / rates["committed_per_s"] == pytest.approx(1 / 20)
    assert rates["decide_p50_ms"] > 0
    (orders,) = [one for one in found["sagas"] if one["saga"] == "place_order"]
    assert orders["codes"]["INSUFFICIENT_FUNDS"] == 1
    assert {one["service"]: one["state"] for one in found["services"]} == dict.fromkeys(
        ("inventory", "payment", "shipping", "notification"), "serving"
    )
    assert {one["breaker"]["state"] for one in found["services"]} == {"closed"}
    assert found["log"]["records_per_s"] > 0
    assert found["log"]["commit_p99_ms"] > 0
    assert view(found, "raytx top", [], 80)


def test_a_transaction_is_watched_while_it_runs(shop: Shop) -> None:
    with (
        ThreadPoolExecutor(1) as thread,
        LogFollower(SqliteLogSnapshot(shop.deployment.data_dir / "log" / "log.sqlite")) as follower,
    ):
        placed = thread.submit(
            lambda: shop.client.submit("place_order", order("o-watched"), key="o-watched").outcome(
                WAIT_S
            )
        )
        changes = follower.changes(TransactionQuery(key="o-watched"), 30)
        found = [type(next(changes)[0].record).__name__ for _ in range(5)]
        assert found == ["Begun", "Staged", "Staged", "Decided", "Ended"]
        transaction = placed.result().transaction
    result = CliRunner().invoke(
        cli, ["watch", transaction, "--data", str(shop.deployment.data_dir), "--json"]
    )
    assert result.exit_code == 0, result.output
    assert [json.loads(line)["what"] for line in result.stdout.splitlines()][1:] == [
        "stage 0: reserve, authorize",
        "stage 1: ship",
        "decided COMMIT",
        "ended",
    ]
    shown = CliRunner().invoke(cli, ["show", transaction, "--data", str(shop.deployment.data_dir)])
    assert "|COMMIT" in shown.stdout
