"""A log and ledgers in memory, with histories for the audit."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from pydantic import BaseModel

from raytx.admin.audit.auditor import AuditReport, audit_snapshots
from raytx.application.app import App
from raytx.application.participant import (
    LedgerReader,
    LedgerRow,
    LockedStep,
    ServiceAudit,
    StepState,
)
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.definitions.service_kind import ServiceKind
from raytx.orchestrator.transaction_log.reader import TransactionSummary
from raytx.wire.ids import make_id
from raytx.wire.records import Begun, Resolved, StoredTransaction, TransactionState

BEGAN_MS = 1_700_000_000_000
ENDED = {"committed", "aborted"}


class Anything(BaseModel):
    pass


class FakeService:
    """A participant that only describes itself."""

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
        raise NotImplementedError


def step(name: str, service: str, *, after_commit: bool = False) -> Step:
    compensation = None if after_commit else "undo"
    return Step(
        name=name,
        service=service,
        request=dict,
        compensation=compensation,
        after_commit=after_commit,
    )


BUY = Saga(
    name="buy",
    input=Anything,
    steps=[step("hold", "stock"), step("charge", "bank"), step("tell", "mail", after_commit=True)],
)
GIVE = Saga(name="give", input=Anything, steps=[step("charge", "bank")])
APP = App(
    services=[
        FakeService("stock", {"hold": True}),
        FakeService("bank", {"charge": True}),
        FakeService("mail", {"tell": False}),
    ],
    flows=[BUY, GIVE],
)
SERVICE_OF = {"hold": "stock", "charge": "bank", "tell": "mail"}


@dataclass
class FakeLog:
    """One snapshot of a log in memory."""

    summaries: list[TransactionSummary] = field(default_factory=list)
    problems: list[str] = field(default_factory=list)
    watermark_ms: int = 0
    assertions: dict[str, list[Resolved]] = field(default_factory=dict)
    records: dict[str, StoredTransaction] = field(default_factory=dict)
    last_record: int = 0

    def votes(self) -> list[Any]:
        return []

    def load(self, keys: list[str], transactions: list[str]) -> list[StoredTransaction]:
        return list(filter(None, map(self.stored, transactions)))

    def find(self, query: Any) -> list[TransactionSummary]:
        return self.summaries[::-1][: query.limit]

    def counts(self) -> dict[str, int]:
        return dict(Counter(one.state for one in self.summaries))

    def newest(self, transaction: str) -> str:
        return transaction

    def iterate(self) -> Iterator[TransactionSummary]:
        yield from self.summaries

    def stored(self, transaction: str) -> StoredTransaction | None:
        if transaction in self.records:
            return self.records[transaction]
        for one in self.summaries:
            if one.transaction == transaction:
                begun = Begun(
                    transaction,
                    one.key,
                    fingerprint=b"",
                    flow=one.flow,
                    version=one.version,
                    input=b"",
                    began_ms=one.began_ms,
                    deadline_ms=0,
                    duration_ms=0,
                )
                return StoredTransaction(begun, TransactionState[one.state.upper()])
        return None

    def resolved(self) -> dict[str, list[Resolved]]:
        return self.assertions

    def verify(self) -> list[str]:
        return self.problems


@dataclass
class FakeLedger:
    """One ledger in memory."""

    stored: list[LedgerRow] = field(default_factory=list)
    totals: dict[str, int] = field(default_factory=dict)
    violations: list[str] = field(default_factory=list)
    locked: list[LockedStep] = field(default_factory=list)

    def locks(self) -> Iterator[LockedStep]:
        return iter(self.locked)

    def rows(self, transaction: str | None = None) -> Iterator[LedgerRow]:
        raise AssertionError("the walk needs no requests and no results")

    def states(self) -> Iterator[StepState]:
        return (
            StepState(row.transaction, row.step, row.operation, row.state) for row in self.stored
        )

    def audit(self) -> ServiceAudit:
        return ServiceAudit(self.totals, self.violations)

    def close(self) -> None:
        pass


class History:
    """A writable log and ledgers; `earlier` is the log as it was before the ledgers were opened."""

    def __init__(self) -> None:
        self.log = FakeLog()
        self.earlier: FakeLog | None = None
        self.ledgers = {name: FakeLedger() for name in ("stock", "bank", "mail")}

    def begin(self, number: int, state: str, **changes: Any) -> str:
        summary = self.summary(number, state, **changes)
        self.log.summaries.append(summary)
        return summary.transaction

    def summary(self, number: int, state: str, **changes: Any) -> TransactionSummary:
        told: dict[str, Any] = {
            "transaction": id_of(number),
            "key": f"key-{number}",
            "flow": "buy",
            "version": 1,
            "state": state,
            "business_key": "",
            "began_ms": BEGAN_MS + number,
            "deadline_ms": BEGAN_MS + number + 30_000,
            "decided_ms": 0 if state == "preparing" else BEGAN_MS + number + 5,
            "ended_ms": BEGAN_MS + number + 9 if state in ENDED else 0,
            "code": "",
            "message": "",
            "service": "",
            "step": "",
            "attempts": 0,
            "parked": False,
        }
        return TransactionSummary(**{**told, **changes})

    def row(
        self, number: int, name: str, state: str, *, service: str = "", operation: str = ""
    ) -> None:
        row = LedgerRow(
            transaction=id_of(number),
            step=name,
            operation=operation or name,
            state=state,
            request={},
            result={},
            code="",
            message="",
            attempts=1,
            prepared_ms=BEGAN_MS,
            finished_ms=0,
        )
        self.ledgers[service or SERVICE_OF[name]].stored.append(row)

    def rows(self, number: int, **states: str) -> None:
        for name, state in states.items():
            self.row(number, name, state)

    def audit(self) -> AuditReport:
        return audit_snapshots(APP, self.earlier or self.log, self.ledgers, self.log)


def id_of(number: int) -> str:
    return make_id(BEGAN_MS + number, 7, 1, number)


def found(report: AuditReport) -> dict[str, int]:
    return {check: count for check, count in report.by_check.items() if count}
