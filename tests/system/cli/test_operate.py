"""The commands for operator actions that need no Ray, and `Operator` with a fake client."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from raytx.admin.operator import ActionStatus, Operator
from raytx.cli.operate import default_operator, exit_code
from raytx.client.handle import OutcomeKind
from raytx.definitions.settings import Settings
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.storage.data_directory import DataDirectory
from raytx.storage.sqlite.tables import SqliteLogTables
from raytx.wire.ids import make_id
from raytx.wire.log_messages import AppendRequest, EpochRecord, TakeRequest
from raytx.wire.messages import ActKind
from raytx.wire.records import Act, Begun, Decided, Decision, Parked
from unit.cli.operator_commands import NOW_MS, PARKED, UNDECIDED, OperatorClient, outcome, run


@pytest.fixture
def data(tmp_path: Path) -> Path:
    """An undecided transaction, another with a parked step and an action, and a paused service."""
    directory = DataDirectory(tmp_path / "data")
    directory.prepare()
    directory.create_stores(())
    with closing(LogStore(SqliteLogTables(directory.log_path, "run"), "run", 10**12)) as store:
        store.take(
            TakeRequest(
                schema=1, shard=0, incarnation="first", partitions=[7], pid=1, deployment_run="run"
            ),
            NOW_MS,
        )
        records = [
            Begun(
                txn,
                txn,
                fingerprint=b"",
                flow="place_order",
                version=1,
                input=b"\x80",
                began_ms=NOW_MS,
                deadline_ms=NOW_MS,
                duration_ms=1,
            )
            for txn in (UNDECIDED, PARKED)
        ]
        records += [
            Decided(PARKED, Decision.ABORT, NOW_MS, "NO"),
            Parked(PARKED, "pay", "E_X", message="", at_ms=NOW_MS),
            Act(PARKED, ActKind.RETRY, "ann", "tok_secret", NOW_MS),
        ]
        store.append(
            [
                AppendRequest(
                    schema=1,
                    shard=0,
                    incarnation="first",
                    sequence=1,
                    records=[EpochRecord(1, record) for record in records],
                )
            ],
            NOW_MS,
        )
        store.pause(
            Act(
                transaction="",
                kind=ActKind.PAUSE,
                who="bob",
                reason="repairs",
                at_ms=NOW_MS,
                service="payment",
            ),
            NOW_MS,
        )
    return directory.path


@pytest.mark.parametrize(
    ("arguments", "said"),
    [
        (["retry"], "give transaction ids, or a filter"),
        (["cancel", "--key", "", "--yes"], "--key: must not be empty"),
        (["cancel", "--sleeping", "--key", "", "--yes"], "--key: must not be empty"),
        (["cancel", "--state", "", "--older-than", "1h", "--yes"], "--state: must not be empty"),
        (["backup", ""], "TO: must not be empty"),
        (["export", ""], "OUT: must not be empty"),
        (["retry", "--parked", "--service", "", "--dry-run"], "--service: must not be empty"),
        (["cancel", "--sleeping", "--older-than", "6M", "--yes"], "is not an age"),
        (["cancel", PARKED, "--parked"], "--parked: give either ids or filters"),
        (["cancel", "--until", "1h", "--older-than", "1h"], "--until and --older-than"),
        (["list", "--key", "\udcff"], "key: must be"),
        (["acts", "zoo"], "ID: no transaction has the id or key 'zoo'"),
        (["list", "--after", "zoo"], "--after: no transaction has the id or key 'zoo'"),
        (["retry", PARKED, "--timeout", "nan"], "--timeout"),
        (["resolve", PARKED, "pay", "--reason", "by hand", "--timeout", "inf"], "--timeout"),
    ],
)
def test_usage_errors_are_reported_before_anything_is_sent(
    data: Path, arguments: list[str], said: str
) -> None:
    result = run(*arguments, "--data", data)
    assert result.exit_code == 2, result.stderr
    assert said in result.stderr, result.stderr


@pytest.mark.parametrize(
    "arguments",
    [
        ["retry", "--parked"],
        ["cancel", PARKED],
        ["resolve", PARKED, "pay", "--reason", "by hand"],
        ["pause", "--flow", "place_order", "--reason", "repairs"],
        ["resume", "--service", "payment"],
    ],
)
def test_operator_actions_need_a_running_deployment(data: Path, arguments: list[str]) -> None:
    result = run(*arguments, "--data", data, "--json")
    assert result.exit_code == 3
    assert json.loads(result.stderr)["error"]["code"] == "E_UNREACHABLE"


def test_resolve_and_pause_ask_for_a_reason(data: Path) -> None:
    assert run("resolve", PARKED, "pay", "--data", data).exit_code == 2
    assert run("pause", "--flow", "place_order", "--data", data).exit_code == 2


def test_operator_actions_are_listed_with_the_deployment_down(data: Path) -> None:
    told = json.loads(run("acts", "--data", data, "--json").stdout)["acts"]
    assert [(one["who"], one["act"], one["transaction"], one["service"]) for one in told] == [
        ("bob", "pause", "", "payment"),
        ("ann", "retry", PARKED, ""),
    ]
    assert told[1]["reason"] == "[redacted]"
    assert "service payment" in run("acts", "--data", data).stdout
    assert [
        one["who"]
        for one in json.loads(run("acts", PARKED, "--data", data, "--json").stdout)["acts"]
    ] == ["ann"]


def test_a_filter_without_a_state_selects_the_default_states(data: Path) -> None:
    client = OperatorClient(
        data,
        outcome(OutcomeKind.OPEN, "sent"),
        outcome(OutcomeKind.OPEN),
        outcome(OutcomeKind.ABORTED),
    )
    operator = Operator(client)
    retried = operator.retry(TransactionQuery(), who="ann", reason="why")
    assert [(one.transaction, one.state, one.done, one.message) for one in retried] == [
        (PARKED, "aborting", ActionStatus.DONE, "sent"),
        (UNDECIDED, "preparing", ActionStatus.DONE, ""),
    ]
    assert client.acts[0] == (ActKind.RETRY, PARKED, "ann", "why", "")
    (cancelled,) = operator.cancel(TransactionQuery(), who="ann")
    assert cancelled.transaction == UNDECIDED
    assert cancelled.done == ActionStatus.DONE


def test_a_dry_run_sends_nothing(data: Path) -> None:
    client = OperatorClient(data)
    (would,) = Operator(client).retry(TransactionQuery(parked=True), who="ann", dry_run=True)
    assert would.done is ActionStatus.DRY_RUN
    assert client.acts == []


@pytest.mark.parametrize(
    ("answer", "done", "code"),
    [
        (outcome(OutcomeKind.OPEN), ActionStatus.DONE, ""),
        (outcome(OutcomeKind.ABORTED), ActionStatus.REFUSED, "E_TOO_LATE"),
        (
            DefiniteError(ErrorCode.NOT_RESOLVABLE, "not parked"),
            ActionStatus.REFUSED,
            "E_NOT_RESOLVABLE",
        ),
        (IndefiniteError(ErrorCode.PENDING, "later"), ActionStatus.UNKNOWN, "E_PENDING"),
    ],
)
def test_each_reply_to_resolve_maps_to_the_right_result(
    data: Path, answer: Any, done: ActionStatus, code: str
) -> None:
    client = OperatorClient(data, answer)
    acted = Operator(client).resolve(PARKED, "pay", who="ann", reason="by hand")
    assert acted.done == done
    assert acted.code == code
    # The action is abandoned, so that it cannot take effect later when nobody wants it any more.
    assert len(client.abandoned) == (done is ActionStatus.UNKNOWN)


def test_a_cancel_that_came_too_late_is_refused(data: Path) -> None:
    (acted,) = Operator(OperatorClient(data, outcome(OutcomeKind.COMMITTED))).cancel(
        [PARKED], who="ann"
    )
    assert acted.done == ActionStatus.REFUSED
    assert acted.code == "E_TOO_LATE"
    assert exit_code([acted]) == 1


@pytest.mark.parametrize(
    ("call", "said"),
    [
        (
            lambda operator: operator.retry(["zoo"], who="ann"),
            "transaction: no transaction has the id or key 'zoo'",
        ),
        (lambda operator: operator.retry([PARKED], who=""), "who: must be text"),
        (
            lambda operator: operator.retry([PARKED], who="ann", reason="caf\udce9"),
            "reason: must be valid UTF-8",
        ),
        (
            lambda operator: operator.resolve(PARKED, "pay", who="ann", reason=" "),
            "reason: describe how the step was finished by hand",
        ),
        (
            lambda operator: operator.pause(who="ann", reason="why"),
            "specify either a flow or a service",
        ),
        (
            lambda operator: operator.pause(flow="zoo", who="ann", reason="why"),
            "flow: there is no 'zoo'",
        ),
        (
            lambda operator: operator.pause(service="payment", who="ann", reason=""),
            "reason: a pause needs",
        ),
        (
            lambda operator: operator.cancel(
                [PARKED] * 2 + [make_id(n, 1, 1, 1) for n in range(10_001)], who="ann"
            ),
            "at most 10000",
        ),
    ],
)
def test_invalid_arguments_are_named_in_the_error(data: Path, call: Any, said: str) -> None:
    client = OperatorClient(data)
    with pytest.raises(DefiniteError, match=said):
        call(Operator(client))
    assert client.acts == []


@pytest.fixture
def pausing(data: Path) -> Iterator[Operator]:
    """An operator whose pauses reach the log; a saga and a service of an earlier app are paused."""
    tables = SqliteLogTables(DataDirectory(data).log_path, "run")
    with closing(LogStore(tables, "run", 10**12)) as store:
        for removed in ({"flow": "gift_wrap"}, {"service": "fax"}):
            store.pause(
                Act(
                    transaction="",
                    kind=ActKind.PAUSE,
                    who="bob",
                    reason="retired",
                    at_ms=NOW_MS,
                    **removed,
                ),
                NOW_MS,
            )

        def ask(calls: list[tuple[str, str, bytes]], _timeout_s: float) -> list[bytes]:
            ((_, method, payload),) = calls
            if method != "pause":
                return [b""]
            act = msgspec.msgpack.decode(payload, type=Act)
            return [msgspec.msgpack.encode(store.pause(act, NOW_MS))]

        client = OperatorClient(data)
        client.deployment.settings = Settings()
        client.deployment.ask = ask
        yield Operator(client)


PAUSED = {"payment", "gift_wrap", "fax"}


def paused(operator: Operator) -> set[str]:
    return {one.flow or one.service for one in operator.pauses().paused}


@pytest.mark.parametrize(
    ("action", "typed", "changed"),
    [
        ("pause", {"service": "shipping"}, {"shipping"}),
        ("pause", {"flow": "place_order"}, {"place_order"}),
        ("pause", {"service": "payment"}, set()),
        ("resume", {"service": "payment"}, {"payment"}),
        ("resume", {"service": "inventory"}, set()),
        ("resume", {"service": "fax"}, {"fax"}),
        ("resume", {"flow": "gift_wrap"}, {"gift_wrap"}),
    ],
)
def test_pause_and_resume_affect_only_the_named_saga_or_service(
    pausing: Operator, action: str, typed: dict[str, str], changed: set[str]
) -> None:
    assert getattr(pausing, action)(**typed, who="ann", reason="why") is bool(changed)
    assert paused(pausing) == PAUSED ^ changed


@pytest.mark.parametrize(
    ("action", "typed", "said"),
    [
        ("resume", {"service": "shipments"}, "service: there is no 'shipments' in this app"),
        ("resume", {"service": "PAYMENT"}, "did you mean payment?"),
        ("resume", {"flow": "Gift_Wrap"}, "did you mean gift_wrap?"),
        ("pause", {"service": "Shipping"}, "did you mean shipping?"),
        ("resume", {"service": "faxes"}, "did you mean fax?"),
        ("resume", {"flow": "book_trip"}, "there are gift_wrap, open_books"),
        ("resume", {"flow": "payment"}, "flow: there is no 'payment'"),
        ("resume", {"service": ""}, "service: there is no ''"),
        ("pause", {"flow": ""}, "flow: there is no ''"),
        ("pause", {"flow": "gift_wrap"}, "flow: there is no 'gift_wrap'"),
    ],
)
def test_pausing_or_resuming_an_unknown_name_changes_nothing(
    pausing: Operator, action: str, typed: dict[str, str], said: str
) -> None:
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT") as caught:
        getattr(pausing, action)(**typed, who="ann", reason="why")
    assert said in caught.value.message
    assert paused(pausing) == PAUSED


def test_the_default_operator_is_the_user_on_this_host() -> None:
    user, _, host = default_operator().partition("@")
    assert user
    assert host
