"""One transaction's timeline, built from fake ports: order, redaction and missing data."""

from __future__ import annotations

import io
import json
from typing import TYPE_CHECKING

import msgspec
import pytest
from pydantic import BaseModel
from rich.console import Console

from raytx.admin.timeline.history import Timeline, join_timeline
from raytx.application.app import App
from raytx.application.participant import LedgerReader, LedgerRow, ServiceAudit, StepState
from raytx.cli.show import render
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.definitions.service_kind import ServiceKind
from raytx.errors import DefiniteError, ErrorCode
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.wire.ids import make_id
from raytx.wire.records import (
    Begun,
    Decided,
    Decision,
    Ended,
    Parked,
    Record,
    StoredTransaction,
    TransactionState,
)

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

BEGAN_MS = 1_700_000_000_000
ID = make_id(BEGAN_MS, 3, 1, 1)
TOKEN = "tok_visa_canary"
TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"


class Purchase(BaseModel):
    card_token: str


class Shop:
    """A participant whose database cannot be read."""

    raytx_kind = ServiceKind.COMPENSATING

    def __init__(self, name: str, operations: Mapping[str, bool]) -> None:
        self.name = name
        self._operations = operations

    def operations(self) -> Mapping[str, bool]:
        return self._operations

    def actor_class(self) -> type:
        raise NotImplementedError

    def create(self, path: Path) -> str:
        raise NotImplementedError

    def reader(self, path: Path) -> LedgerReader:
        raise DefiniteError(ErrorCode.STORE_REFUSED, f"{path.name}: it is missing")


class MemoryLedger:
    def __init__(self, *stored: LedgerRow) -> None:
        self._stored = stored

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        return (row for row in self._stored if transaction in (None, row.transaction))

    def locks(self, transaction: str | None = None) -> list[object]:
        return []

    def states(self) -> Iterator[StepState]:
        return (
            StepState(row.transaction, row.step, row.operation, row.state) for row in self._stored
        )

    def audit(self) -> ServiceAudit:
        return ServiceAudit({}, [])

    def close(self) -> None:
        pass


class MemoryLog:
    def __init__(
        self,
        state: TransactionState,
        *records: tuple[int, Record],
        parked: list[Parked] | None = None,
    ) -> None:
        self._records = [
            StoredRecord(number, at_ms, record) for number, (at_ms, record) in enumerate(records, 1)
        ]
        self._state = state
        self._parked = parked or []

    def newest(self, transaction: str) -> str:
        return transaction

    def stored(self, transaction: str) -> StoredTransaction | None:
        begun = next((r.record for r in self._records if isinstance(r.record, Begun)), None)
        decided = next((r.record for r in self._records if isinstance(r.record, Decided)), None)
        if begun is None or begun.transaction != transaction:
            return None
        return StoredTransaction(begun, self._state, decided, parked=self._parked)

    def history(self, transaction: str) -> list[StoredRecord]:
        return [one for one in self._records if one.record.transaction == transaction]


BUY = Saga(
    name="buy",
    input=Purchase,
    steps=[
        Step(name="hold", service="stock", request=dict, compensation="release"),
        Step(name="charge", service="bank", request=dict, compensation="void"),
        Step(name="tell", service="mail", request=dict, after_commit=True),
    ],
)
APP = App(
    services=[
        Shop("stock", {"hold": True}),
        Shop("bank", {"charge": True}),
        Shop("mail", {"tell": False}),
    ],
    flows=[BUY],
)
BEGUN = Begun(
    ID,
    "key-1",
    fingerprint=b"",
    flow="buy",
    version=1,
    input=msgspec.msgpack.encode({"card_token": TOKEN, "order_id": "o-1"}),
    began_ms=BEGAN_MS,
    deadline_ms=BEGAN_MS + 30_000,
    duration_ms=30_000,
    business_key="o-1",
)


def row(step: str, state: str, prepared_ms: int, finished_ms: int, **changes: object) -> LedgerRow:
    plain = LedgerRow(
        ID,
        step,
        step,
        state,
        {"card_token": TOKEN},
        {"ok": True},
        code="",
        message="",
        attempts=2,
        prepared_ms=BEGAN_MS + prepared_ms,
        finished_ms=BEGAN_MS + finished_ms,
    )
    return msgspec.structs.replace(plain, **changes)


def committed() -> Timeline:
    log = MemoryLog(
        TransactionState.COMMITTED,
        (BEGAN_MS, BEGUN),
        (BEGAN_MS + 5, Decided(ID, Decision.COMMIT, BEGAN_MS + 5)),
        (BEGAN_MS + 9, Ended(ID, BEGAN_MS + 9)),
    )
    ledgers = {
        "stock": MemoryLedger(row("hold", "COMMITTED", 2, 7)),
        "bank": MemoryLedger(row("charge", "COMMITTED", 3, 6)),
        "mail": MemoryLedger(row("tell", "DONE", 8, 8)),
    }
    return join_timeline(APP, log, ledgers, ID)


def test_events_of_log_and_ledgers_are_sorted_by_time() -> None:
    told = [(event.source, event.what) for event in committed().events]
    assert told == [
        ("log", "begun: buy version 1"),
        ("stock", "hold: PREPARED"),
        ("bank", "charge: PREPARED"),
        ("log", "decided COMMIT"),
        ("bank", "charge: COMMITTED"),
        ("stock", "hold: COMMITTED"),
        ("mail", "tell: DONE"),
        ("log", "ended"),
    ]


def test_events_of_one_millisecond_are_in_the_order_of_the_protocol() -> None:
    log = MemoryLog(
        TransactionState.COMMITTED,
        (BEGAN_MS, BEGUN),
        (BEGAN_MS, Decided(ID, Decision.COMMIT, BEGAN_MS)),
        (BEGAN_MS, Ended(ID, BEGAN_MS)),
    )
    told = join_timeline(
        APP, log, {"stock": MemoryLedger(row("hold", "COMMITTED", 0, 0))}, ID
    ).events
    assert [event.what for event in told] == [
        "begun: buy version 1",
        "hold: PREPARED",
        "decided COMMIT",
        "hold: COMMITTED",
        "ended",
    ]


def test_the_timeline_shows_state_steps_and_attempts() -> None:
    view = committed()
    assert view.state == "COMMITTED"
    assert view.decision == "COMMIT"
    assert view.key == "key-1"
    assert view.business_key == "o-1"
    assert [(one.step, one.service, one.state, one.attempts) for one in view.steps] == [
        ("hold", "stock", "COMMITTED", 2),
        ("charge", "bank", "COMMITTED", 2),
        ("tell", "mail", "DONE", 2),
    ]


@pytest.mark.parametrize(("flags", "told"), [("01", TRACE), ("00", f"{TRACE}  (not sampled)")])
def test_the_trace_id_is_shown(flags: str, told: str) -> None:
    begun = msgspec.structs.replace(BEGUN, traceparent=f"00-{TRACE}-00f067aa0ba902b7-{flags}")
    view = join_timeline(APP, MemoryLog(TransactionState.PREPARING, (BEGAN_MS, begun)), {}, ID)
    assert f"trace {told}\n" in rendered(view).replace(" \n", "\n")
    assert view.to_json()["trace_id"] == TRACE
    assert view.to_json()["sampled"] == (flags == "01")
    assert "trace" not in rendered(committed())
    assert committed().trace_id == ""


def test_secrets_are_redacted_in_json_and_on_the_terminal() -> None:
    view = committed()
    text = json.dumps(view.to_json()) + rendered(view)
    assert TOKEN not in text
    assert view.input["order_id"] == "o-1"
    assert view.input["card_token"] == "[redacted]"


def test_an_abort_shows_its_step_its_reason_and_its_tombstone() -> None:
    refusal = "stock holds 2, asked for 3"
    log = MemoryLog(
        TransactionState.ABORTED,
        (BEGAN_MS, BEGUN),
        (
            BEGAN_MS + 4,
            Decided(
                ID,
                Decision.ABORT,
                BEGAN_MS + 4,
                "OUT_OF_STOCK",
                refusal,
                "stock",
                "hold",
                attempts=1,
            ),
        ),
    )
    ledgers = {
        "stock": MemoryLedger(row("hold", "REFUSED", 3, 3, code="OUT_OF_STOCK", message=refusal)),
        "bank": MemoryLedger(row("charge", "ROLLED_BACK", 6, 6, request=None, result=None)),
    }
    view = join_timeline(APP, log, ledgers, ID)
    assert [event.what for event in view.events] == [
        "begun: buy version 1",
        "hold: REFUSED",
        "decided ABORT",
        "charge: ROLLED_BACK (before any prepare)",
    ]
    assert view.code == "OUT_OF_STOCK"
    assert view.service == "stock"
    assert view.step == "hold"
    # This step was never performed.
    assert view.steps[2].state == ""
    assert "OUT_OF_STOCK at stock, step hold" in " ".join(rendered(view).split())


def test_parked_steps_are_shown() -> None:
    parked = Parked(ID, "tell", "E_SERVICE_ERROR", f"mail said no to {TOKEN}", BEGAN_MS + 8)
    log = MemoryLog(
        TransactionState.COMMITTING, (BEGAN_MS, BEGUN), (BEGAN_MS + 8, parked), parked=[parked]
    )
    view = join_timeline(APP, log, {}, ID)
    assert view.to_json()["parked"] == [
        {
            "step": "tell",
            "code": "E_SERVICE_ERROR",
            "message": "mail said no to [redacted]",
            "at_ms": BEGAN_MS + 8,
        }
    ]
    assert "parked: step tell" in rendered(view)


def test_json_times_are_utc() -> None:
    assert committed().to_json()["events"][0]["time"] == "2023-11-14T22:13:20.000Z"


def test_bytes_and_undecodable_input_do_not_break_the_view() -> None:
    begun = msgspec.structs.replace(BEGUN, input=b"\xc1\xc1")
    ledgers = {"stock": MemoryLedger(row("hold", "REFUSED", 1, 1, request=b"\xc1"))}
    view = join_timeline(APP, MemoryLog(TransactionState.PREPARING, (BEGAN_MS, begun)), ledgers, ID)
    assert view.input == "2 bytes that are not msgpack"
    json.dumps(view.to_json())


def test_a_step_missing_from_the_definition_is_shown() -> None:
    ledgers = {"stock": MemoryLedger(row("wrap", "PREPARED", 1, 0))}
    view = join_timeline(APP, MemoryLog(TransactionState.PREPARING, (BEGAN_MS, BEGUN)), ledgers, ID)
    assert [one.step for one in view.steps] == ["hold", "charge", "tell", "wrap"]


def test_an_unknown_transaction_is_an_error() -> None:
    with pytest.raises(DefiniteError, match="retention period") as caught:
        join_timeline(APP, MemoryLog(TransactionState.PREPARING), {}, ID)
    assert caught.value.code == ErrorCode.UNKNOWN


def test_the_error_suggests_an_audit_if_a_transaction_is_only_in_a_ledger() -> None:
    with pytest.raises(DefiniteError, match="ledgers of stock do: run `raytx audit`") as caught:
        join_timeline(
            APP,
            MemoryLog(TransactionState.PREPARING),
            {"stock": MemoryLedger(row("hold", "PREPARED", 1, 0))},
            ID,
        )
    assert caught.value.code == ErrorCode.UNKNOWN


def rendered(view: Timeline) -> str:
    sheet = io.StringIO()
    Console(file=sheet, width=200).print(render(view))
    return sheet.getvalue()
