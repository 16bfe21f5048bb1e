"""A compensation that always fails: parked, resolved by an operator, settled after a repair."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from polling import WAIT_S, until
from raytx import connect
from raytx.admin.audit.auditor import AuditReport, audit
from raytx.admin.operator import ActionStatus, Operator
from raytx.admin.timeline.history import timeline
from raytx.client.client import Client
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.sqlite.readers import SqliteLogSnapshot, SqliteServiceSnapshot
from raytx.wire.messages import ActKind

WHO = "ann@desk"


@pytest.fixture(scope="module")
def client(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Client]:
    data = tmp_path_factory.mktemp("operate") / "data"
    with connect(data, app="integration.broken_app:app", in_process=True) as opened:
        yield opened


def audited(client: Client) -> AuditReport:
    report = audit(client.deployment.data_dir, client.deployment.app)
    assert report.ok, report
    return report


def test_an_operator_can_resolve_a_compensation_that_always_fails(
    client: Client, tmp_path: Path, occurred
) -> None:
    fixed = tmp_path / "fixed"
    operator = Operator(client)
    outcome = client.submit("visit", {"fixed": str(fixed)}).outcome(WAIT_S)
    txn = outcome.transaction
    assert outcome.committed is False
    assert outcome.code == "CLOSED"
    (parked,) = until(
        lambda: [one for one in _list(client, parked=True) if len(one.parked_steps) == 2]
    )
    assert {one.step for one in parked.parked_steps} == {"coat", "bag"}
    assert {
        one.step for one in timeline(client.deployment.data_dir, client.deployment.app, txn).parked
    } == {"coat", "bag"}

    (tried,) = operator.retry(TransactionQuery(parked=True), who=WHO, reason="once more")
    assert tried.done == ActionStatus.DONE
    assert tried.transaction == txn
    assert (
        operator.retry(TransactionQuery(parked=True), who=WHO, dry_run=True)[0].done
        is ActionStatus.DRY_RUN
    )
    (told,) = operator.cancel([txn], who=WHO)
    # The transaction is already aborted.
    assert told.done is ActionStatus.DONE
    assert operator.resolve(txn, "enter", who=WHO, reason="?").code == ErrorCode.NOT_RESOLVABLE

    assert (
        operator.resolve(txn, "coat", who=WHO, reason="handed over at the door").done
        is ActionStatus.DONE
    )
    client.deployment.crash("shard-0")
    assert audited(client).asserted == 1
    resolved = until(lambda: _done(operator.resolve(txn, "bag", who=WHO, reason="posted")))
    assert resolved.transaction == txn
    until(lambda: [one for one in _list(client, state="aborted") if one.transaction == txn])
    report = audited(client)
    assert report.open == 0
    assert report.parked == 0
    assert report.asserted == 2
    assert {(one.step, one.decision, one.who) for one in report.asserted_steps} == {
        ("coat", "ABORT", WHO),
        ("bag", "ABORT", WHO),
    }
    kinds = [one.act.kind for one in operator.acts(txn)]
    assert kinds == [ActKind.RESOLVE, ActKind.RESOLVE, ActKind.RETRY]

    # The transaction has ended, but its step is still being retried.
    client.deployment.crash("shard-0")
    fixed.touch()
    until(lambda: audited(client).asserted == 0)
    assert [row for row in _rows(client, txn) if row.state != "ROLLED_BACK"] == []
    occurred("failing_compensation")


def test_a_pause_is_durable_and_obeyed_by_every_shard(client: Client) -> None:
    operator = Operator(client)
    goes = {"fixed": "", "refuse": False}
    assert client.submit("visit", goes, key="before").outcome(WAIT_S).committed
    assert operator.pause(service="gate", who=WHO, reason="repairs")
    assert not operator.pause(service="gate", who=WHO, reason="repairs")
    for _ in range(2):
        with pytest.raises(DefiniteError, match="repairs") as refused:
            client.submit("visit", goes).outcome(WAIT_S)
        assert refused.value.code == ErrorCode.PAUSED
        assert refused.value.retry_after_ms > 0
        # The shard's successor must obey the pause too.
        client.deployment.crash("shard-0")
        # A duplicate submit is still answered. This call also waits for the successor. Otherwise
        # the next submit could hit the lost connection and be sent twice, and refusing one copy is
        # not a definite refusal.
        assert client.submit("visit", goes, key="before").outcome(WAIT_S).committed
    assert [one.service for one in operator.pauses().paused] == ["gate"]
    assert operator.resume(service="gate", who=WHO)
    assert client.submit("visit", goes).outcome(WAIT_S).committed
    assert [one.act.kind for one in operator.acts("")] == [ActKind.RESUME, ActKind.PAUSE]
    with pytest.raises(DefiniteError, match="there are gate, vault"):
        operator.pause(service="door", who=WHO, reason="?")


def _list(client: Client, **query: Any) -> list[Any]:
    with closing(
        LogReader(SqliteLogSnapshot(client.deployment.data_dir / "log" / "log.sqlite"))
    ) as log:
        return log.find(TransactionQuery(**query))


def _done(acted: Any) -> Any:
    return acted if acted.done is ActionStatus.DONE else None


def _rows(client: Client, txn: str) -> list[Any]:
    with closing(
        client.deployment.app.by_service["vault"].reader(
            SqliteServiceSnapshot(client.deployment.data_dir / "services" / "vault.sqlite")
        )
    ) as reader:
        return list(reader.rows(txn))
