"""`raytx watch` prints new records, follows one transaction to its end, and applies filters."""

from __future__ import annotations

import json
from collections.abc import Iterator
from itertools import islice
from pathlib import Path

import pytest
from typer.testing import CliRunner

from built_commands import build_cli
from raytx.actors.shop import app as shop
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.reader import LogFollower, TransactionQuery
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.readers import SqliteLogSnapshot
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Begun, Decided, Decision, Ended, Parked
from unit.orchestrator.transaction_log.log_bench import NOW, Log

LIMIT_S = 0.05


def begun(txn: str, saga: str = "order") -> Begun:
    return Begun(
        txn,
        f"key-{txn[-3:]}",
        fingerprint=b"",
        flow=saga,
        version=1,
        input=b"\x80",
        began_ms=NOW,
        deadline_ms=NOW + 1,
        duration_ms=1,
        business_key="tok_order",
    )


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Log]:
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    directory.create_stores(shop.by_service)
    found = Log(directory.log_path)
    found.take()
    yield found
    found.store.close()


@pytest.fixture
def run(tmp_path: Path):
    runner = CliRunner()
    commands = build_cli("raytx.actors.shop:app")
    return lambda *arguments: runner.invoke(
        commands, ["watch", *arguments, "--data", str(tmp_path / "data")]
    )


def told(changes: Iterator[tuple], count: int = 100) -> list[str]:
    return [type(record.record).__name__ for record, _ in islice(changes, count)]


def test_new_records_are_followed_in_their_order(log: Log) -> None:
    log.begin("before")
    with LogFollower(SqliteLogSnapshot(log.path)) as follower:
        changes = follower.changes(TransactionQuery(), 60)
        txn = log.id()
        log.append(begun(txn))
        assert told(changes, 1) == ["Begun"]
        log.append(Decided(txn, Decision.COMMIT, NOW), Ended(txn, NOW))
        assert told(changes, 2) == ["Decided", "Ended"]
        assert told(follower.changes(TransactionQuery(), LIMIT_S)) == []


def test_only_matching_transactions_are_followed(log: Log) -> None:
    with LogFollower(SqliteLogSnapshot(log.path)) as follower:
        good = log.id()
        bad = log.id()
        parked = log.id()
        log.append(begun(good), begun(bad, "refund"), begun(parked))
        log.append(
            Decided(bad, Decision.ABORT, NOW, "E_X", "no", "mail", "t", attempts=1),
            Decided(parked, Decision.COMMIT, NOW),
            Parked(parked, "notify", "E_X", "no", NOW, "mail"),
        )
        for query, expected in (
            (TransactionQuery(flow="refund"), {bad}),
            (TransactionQuery(state="open"), {good, bad, parked}),
            (TransactionQuery(code="E_X"), {bad, parked}),
            (TransactionQuery(service="mail", parked=False), {bad}),
            (TransactionQuery(state="preparing"), {good}),
            (TransactionQuery(key=f"key-{good[-3:]}"), {good}),
            (TransactionQuery(code="E_Y"), set()),
        ):
            follower._position = follower._position._replace(sequence=0)
            found = {one.transaction for _, one in follower.changes(query, LIMIT_S)}
            assert found == expected, query


def test_one_transaction_is_followed_to_its_end(log: Log) -> None:
    txn = log.id()
    log.append(begun(txn))
    with LogFollower(SqliteLogSnapshot(log.path)) as follower:
        changes = follower.transaction(txn, 60)
        assert told(changes, 1) == ["Begun"]
        log.begin("another")
        log.append(Decided(txn, Decision.COMMIT, NOW))
        assert told(changes, 1) == ["Decided"]
        log.append(Ended(txn, NOW))
        # No further change follows.
        assert told(changes) == ["Ended"]


def test_an_unknown_transaction_cannot_be_watched(log: Log) -> None:
    with (
        LogFollower(SqliteLogSnapshot(log.path)) as follower,
        pytest.raises(DefiniteError, match="no transaction"),
    ):
        next(follower.transaction("0" * 32))


def test_watch_continues_across_a_restart_of_the_writer(log: Log) -> None:
    with LogFollower(SqliteLogSnapshot(log.path)) as follower:
        changes = follower.changes(TransactionQuery(), 60)
        log.reopen()
        log.take("second")
        txn = log.id()
        log.append(begun(txn), incarnation="second")
        assert told(changes, 1) == ["Begun"]


@pytest.mark.parametrize(
    ("decision", "code", "exit_code"), [(Decision.COMMIT, "", 0), (Decision.ABORT, "E_X", 1)]
)
def test_watch_exits_when_its_transaction_ends(
    log: Log, run, decision: Decision, code: str, exit_code: int
) -> None:
    txn = log.id()
    log.append(
        begun(txn),
        Decided(
            txn, decision, NOW, code, "for tok_secret", "mail" if code else "", "t" if code else ""
        ),
    )
    log.append(Act(txn, ActKind.RETRY, "ann", "again", NOW), Ended(txn, NOW))
    result = run(txn)
    assert result.exit_code == exit_code, result.output
    lines = result.stdout.splitlines()
    said = [line.split("  ")[2].partition(": for")[0] for line in lines]
    assert said == [
        "begun: order version 1",
        f"decided {decision.name}",
        "retry by ann: again",
        "ended",
    ]
    assert all(line.startswith("2023-11-14T22:13:20.000Z  " + txn) for line in lines)
    assert "tok_" not in result.stdout.replace("(tok_order)", "")
    assert ("mail/t  E_X" in lines[1]) == bool(code)


def test_json_output_has_one_object_per_line(log: Log, run) -> None:
    txn = log.id()
    log.append(begun(txn), Decided(txn, Decision.COMMIT, NOW), Ended(txn, NOW))
    found = [json.loads(line) for line in run(txn, "--json").stdout.splitlines()]
    assert [one["what"] for one in found] == ["begun: order version 1", "decided COMMIT", "ended"]
    assert found[1] == {
        "time": "2023-11-14T22:13:20.000Z",
        "at_ms": NOW,
        "what": "decided COMMIT",
        "step": "",
        "service": "",
        "attempts": 0,
        "code": "",
        "message": "",
        "transaction": txn,
        "saga": "order",
        "business_key": "tok_order",
        "sequence": 2,
    }


@pytest.mark.parametrize(
    ("arguments", "told_why"),
    [
        (["xyz"], "E_UNKNOWN"),
        (["0" * 32], "E_UNKNOWN"),
        (["--state", "done", "--for", "0.1"], "E_INVALID_INPUT"),
    ],
)
def test_usage_errors_are_reported(log: Log, run, arguments: list[str], told_why: str) -> None:
    result = run(*arguments)
    assert result.exit_code == 2
    assert told_why in result.stderr


def test_watch_fails_if_the_outcome_is_still_unknown_at_the_end(log: Log, run) -> None:
    txn = log.id()
    log.append(begun(txn))
    assert run(txn, "--for", "0.1").exit_code == 3
    log.append(Decided(txn, Decision.COMMIT, NOW))
    assert run(txn, "--for", "0.1").exit_code == 0
