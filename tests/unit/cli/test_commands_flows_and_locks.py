"""Flows and locks in `list`, `show`, `watch`, `status`, `top` and the operator actions."""

from __future__ import annotations

import io
import json
import re
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from rich.console import Console

from raytx import OutcomeKind, TransactionQuery
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import Observed
from raytx.admin.operator import Operator
from raytx.admin.timeline.chart import TrackPhase, tracks
from raytx.admin.timeline.history import join_timeline, timeline, with_live_state
from raytx.admin.transactions.waits import lock_waiters
from raytx.application.participant import LedgerRow, LockedStep
from raytx.cli.show import render
from raytx.cli.status import backlog_lines
from raytx.cli.top import frame, view
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from raytx.telemetry.metrics import MetricsSnapshot
from unit.cli.operator_commands import OperatorClient, outcome, run
from unit.console import market
from unit.console.market import (
    AWAKE,
    CANCELLED,
    COMMITTED,
    DAY_MS,
    PARKED,
    SLEEPING,
    TIMER,
    WITH_ITEM,
    lock_wait,
)
from unit.console.site import BEGAN_MS, status_of, transaction_id, write_log

KEY = '[bold]tok_canary\x1b[2J\n"x"'
SHOWN_KEY = r'key "[bold][redacted]\x1b[2J\n\"x\""'


@pytest.fixture(scope="module")
def data(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = DataDirectory(tmp_path_factory.mktemp("flows") / "data")
    write_log(directory, market.flow_records(), services=market.app.by_service)
    return directory.path


def printed(data: Path, *arguments: str) -> str:
    app = ["--app", market.PATH] if arguments[0] == "show" else []
    result = run(*arguments, "--data", data, *app)
    assert result.exit_code == 0, result.output
    # A program needs a wait's item to send the event.
    assert not re.search("canary" if "--json" in arguments else "canary|tok_item", result.stdout)
    return result.stdout


def drawn(renderable: Any) -> str:
    sheet = io.StringIO()
    Console(file=sheet, width=220).print(renderable)
    return sheet.getvalue()


def test_list_says_what_sleepers_wait_for(data: Path) -> None:
    text = printed(data, "list", "--sleeping")
    assert re.search(f"{SLEEPING} +sleeping .* approval +\\d+d\\d+h ago", text)
    assert re.search(f"{TIMER} +sleeping .* a timer", text)
    assert re.search(f"{CANCELLED} +aborting", text)
    assert "waiting for" not in printed(data, "list", "--no-sleeping")


def test_list_json_adds_wait_fields_without_changing_existing_fields(data: Path) -> None:
    found = {
        one["transaction"]: one
        for one in json.loads(printed(data, "list", "--json"))["transactions"]
    }
    assert (found[SLEEPING]["state"], found[SLEEPING]["sleeping"]) == ("preparing", True)
    assert found[SLEEPING]["wait"] == {
        "event": "approval",
        "item": "",
        "since_ms": BEGAN_MS + 9,
        "until_ms": BEGAN_MS + 3 * DAY_MS,
    }
    assert found[PARKED]["wait"] is None
    assert len(found[PARKED]["parked_steps"][0]) == 7


def test_show_describes_a_sleeping_flow(data: Path) -> None:
    text = printed(data, "show", SLEEPING)
    assert re.search(
        r"waiting for approval since 2025-11-22T18:40:00.009Z .* until 2025-11-25T", text
    )
    assert f"`raytx signal {SLEEPING} approval" in text
    assert text.startswith(f"{SLEEPING}  SLEEPING  ")
    assert json.loads(printed(data, "show", SLEEPING, "--json"))["state"] == "PREPARING"
    assert "deadline" not in text
    assert "--item" in printed(data, "show", WITH_ITEM)
    assert "raytx signal" not in printed(data, "show", TIMER) + printed(data, "show", CANCELLED)
    assert json.loads(printed(data, "show", WITH_ITEM, "--json"))["flow"]["wait"][
        "item"
    ].startswith("tok_item")


def test_show_describes_a_committed_flow(data: Path) -> None:
    text = printed(data, "show", COMMITTED)
    for part in ("FULL abandoned", "woken by event", "stage 1: book.2", "event approval from ann"):
        assert part in text
    assert 'value: {"tracking": "VAN-1", "card_token": "[redacted]"}' in text
    found = json.loads(printed(data, "show", COMMITTED, "--json"))
    steps = [(one["step"], one["stage"], one["abandoned"]) for one in found["steps"]]
    assert steps == [("book", 0, True), ("book.2", 1, False), ("charge", None, False)]
    assert found["steps"][1]["result"] == {"tracking": "VAN-1"}
    assert [one["woken_by"] for one in found["flow"]["stages"]] == ["", "", "event"]
    assert found["flow"]["events"][0]["body"]["pin"] == "[redacted]"


def test_a_wait_is_drawn_as_its_own_row_between_the_steps(data: Path) -> None:
    found = tracks(timeline(data, market.app, COMMITTED), BEGAN_MS + 9 * DAY_MS)
    assert [track.step for track in found] == ["book", "book.2", "approval", "charge"]
    (span,) = found[2].spans
    assert (span.phase, span.to_ms, span.going) == (TrackPhase.SLEEP, BEGAN_MS + DAY_MS + 2, False)
    # Even without ledger rows, the span of an answered step ends when its stage does.
    assert [track.spans[-1].to_ms - track.spans[-1].from_ms for track in found[:2]] == [4, 4]


def test_a_woken_flow_has_a_new_deadline(data: Path) -> None:
    assert timeline(data, market.app, PARKED).deadline_ms == BEGAN_MS + 2 * DAY_MS + 2


def test_watch_follows_stages_events_and_wakes(data: Path) -> None:
    events = [
        json.loads(line)["what"]
        for line in printed(data, "watch", COMMITTED, "--json").splitlines()
    ]
    assert events[3:6] == [
        "stage 2: wait for approval",
        "event approval from ann",
        "woken by its event",
    ]


class Locked:
    """The ledger of a serializable service that has one lock row."""

    def rows(self, transaction: str) -> list[LedgerRow]:
        return []

    def locks(self, transaction: str) -> list[LockedStep]:
        row = LedgerRow(
            transaction,
            "charge",
            "charge",
            "PREPARED",
            {},
            {},
            code="",
            message="",
            attempts=1,
            prepared_ms=BEGAN_MS,
            finished_ms=0,
        )
        keys = {KEY: "exclusive", None: "insert"} | dict.fromkeys(map(str, range(30)), "shared")
        return [LockedStep(row, execution=1, position=0, locks=keys, writes=[KEY])]


def wallet(*waits: dict[str, Any], waiters: int = 0) -> dict[str, Any]:
    metrics = MetricsSnapshot(0)
    metrics.value("lock_waiters", waiters or len(waits), service="wallet")
    figures = metrics.plain() | {"at_ms": BEGAN_MS + 2_000}
    return status_of("service-wallet", lock_waits=list(waits), figures=figures)


def test_show_lists_held_keys_and_who_waits_for_whom(data: Path) -> None:
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        found = join_timeline(market.app, log, {"wallet": Locked()}, AWAKE)
    other = transaction_id(20)
    waits = [
        lock_wait(AWAKE, "a", PARKED, 1),
        lock_wait(other, KEY, AWAKE, 2),
        lock_wait(TIMER, "b", PARKED, 3),
    ]
    found = with_live_state(found, [wallet(*waits)])
    text = drawn(render(found))
    assert re.search(f'blocked: {AWAKE} step charge .* key "a" at wallet, held by {PARKED}', text)
    assert re.search(f"blocking: {other} .* {re.escape(SHOWN_KEY)}", text)
    assert TIMER not in text
    assert f"{SHOWN_KEY} (exclusive), a range of keys (insert)" in text
    assert "and 12 more" in " ".join(text.split())
    assert "canary" not in json.dumps(found.to_json())


def test_the_lock_holder_reported_by_a_service_takes_precedence() -> None:
    waits = [
        lock_wait(one, "a", PARKED, at) | {"service": "wallet"}
        for at, one in enumerate((TIMER, AWAKE))
    ]
    shard = status_of("shard-0", "orchestrator", lock_waits=waits)
    found = lock_waiters([wallet(lock_wait(AWAKE, "a", TIMER, 1)), shard])
    assert [(one.service, one.transaction, one.holder) for one in found] == [
        ("wallet", TIMER, PARKED),
        ("wallet", AWAKE, TIMER),
    ]


def test_status_counts_sleepers_by_version_and_lists_the_longest_lock_waits(data: Path) -> None:
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        backlog = log.backlog(BEGAN_MS)
    waits = [lock_wait(transaction_id(20 + one), KEY, AWAKE, BEGAN_MS + one) for one in range(9)]
    observed = Observed(actors=[wallet(*waits, waiters=40)], backlog=backlog, now_ms=BEGAN_MS + 50)
    lines = list(backlog_lines(observed))
    assert lines[:4] == [
        "2 open transactions",
        "4 sleeping flows of checkout version 1",
        "40 steps waiting for a lock; the 5 longest waits:",
        (
            f"  {transaction_id(20)} step charge has waited 50 ms for {SHOWN_KEY} at wallet, "
            f"held by {AWAKE}"
        ),
    ]
    assert len(lines) == 8


def test_sleepers_and_short_lock_waits_cause_no_warning(data: Path) -> None:
    now_ms = BEGAN_MS + 80 * DAY_MS
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        backlog = log.backlog(now_ms)
    actors = [wallet(lock_wait(AWAKE, "a", PARKED, now_ms - 9_000))]
    overdue, parked = advise(Observed(actors=actors, backlog=backlog, now_ms=now_ms))
    assert overdue.what.startswith("1 transaction still undecided")
    assert parked.what == "1 parked: E_REPLAY (on replay, the flow returned)"
    assert "restore it" in parked.do


def test_top_shows_who_waits_for_which_key() -> None:
    log = status_of("log", figures=MetricsSnapshot(0).plain() | {"at_ms": BEGAN_MS})
    found = frame([], [log, wallet(lock_wait(AWAKE, KEY, PARKED, BEGAN_MS))], sleeping=4)
    assert found["totals"]["lock_waiters"] == 1
    assert found["lock_waits"][0]["holder"] == PARKED
    text = drawn(view(found, "", [], 220))
    assert "sleeping 4   waiting for locks 1" in text
    assert re.search(
        f"{AWAKE[:14]} +charge +wallet +{re.escape(SHOWN_KEY)} +{PARKED[:14]} +2.00 s", text
    )


@pytest.mark.parametrize(
    ("query", "chosen"),
    [
        (TransactionQuery(until_ms=BEGAN_MS + DAY_MS), {PARKED, AWAKE}),
        (TransactionQuery(sleeping=True), {SLEEPING, TIMER, WITH_ITEM}),
        (TransactionQuery(key="order-0"), {SLEEPING}),
    ],
)
def test_a_filter_cancels_sleepers_only_on_request(
    data: Path, query: TransactionQuery, chosen: set[str]
) -> None:
    found = Operator(OperatorClient(data)).cancel(query, who="ann", dry_run=True)
    assert {one.transaction for one in found} == chosen


def test_a_sleeper_can_be_cancelled_but_not_retried_or_resolved(data: Path) -> None:
    client = OperatorClient(data, outcome(OutcomeKind.ABORTED))
    operator = Operator(client)
    for dry_run in (False, True):
        (retried,) = operator.retry([SLEEPING], who="ann", dry_run=dry_run)
        assert retried.done == "refused"
        assert "raytx signal" in retried.message
    resolved = operator.resolve(SLEEPING, "book", who="ann", reason="by hand")
    assert resolved.done == "refused"
    assert resolved.code == "E_NOT_RESOLVABLE"
    assert client.acts == []
    assert operator.cancel([SLEEPING], who="ann")[0].done == "done"
