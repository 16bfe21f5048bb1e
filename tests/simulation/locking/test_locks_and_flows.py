"""Schedules with locks, snapshots, flows and waits, and their checks on broken histories."""

from __future__ import annotations

import time
from dataclasses import replace
from datetime import datetime
from functools import partial
from itertools import count
from types import SimpleNamespace
from typing import Literal

import pytest
from pydantic import BaseModel, ConfigDict, Field

from raytx import App, Event
from raytx.actors.runtime.queries import query_server
from raytx.application.app import load_app
from raytx.checkers import list_append
from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log.reader import StoredRecord
from raytx.testing import Options, Simulator, Workload
from raytx.testing.contract.events import sample_bodies
from raytx.testing.simulation.checks import invariants
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.workload import Signal
from raytx.wire.messages import FlowWait
from raytx.wire.records import Begun, Decided, Decision, Signalled, Staged, Woken
from samples import sample
from seeded.patching import Edit
from simulation import generated
from simulation.clean_runs import run_clean
from simulation.engine.checks.waits import wrong_events
from simulation.engine.processes.step_checks import StepChecks


@pytest.mark.parametrize(
    ("path", "saga"),
    [
        ("raytx.actors.shop.serializable:app", "place_order"),
        ("simulation.saga_shops:isolated", "place_order"),
        ("raytx.actors.shop:app", "place_order"),
    ],
)
def test_random_schedules_keep_every_guarantee(path: str, saga: str) -> None:
    run_clean(Simulator(Workload(load_app(path), saga)), sample(2, long=5))


def test_real_time_does_not_change_a_schedule_with_snapshots(monkeypatch) -> None:
    simulator = generated.simulator()
    options = Options(transactions=2, snapshots=8)
    digest = simulator.run(0, options).digest
    ticks = count()
    slow_clock = SimpleNamespace(**vars(time) | {"perf_counter": lambda: next(ticks) / 100})
    monkeypatch.setattr(query_server, "time", slow_clock)
    assert simulator.run(0, options).digest == digest


@pytest.mark.parametrize("silenced", ["anomalies", "differences_from_serial_run"])
def test_each_checker_independently_detects_reads_without_locks(silenced: str, monkeypatch) -> None:
    monkeypatch.setattr(invariants, silenced, lambda *_: ())
    monkeypatch.setattr(StepChecks, "handle_all", lambda _, handle, *given: handle(*given))
    few_keys = partial(list_append.make_transaction, keys=2)
    saga = replace(list_append.app.flow_named(list_append.SAGA), example=few_keys)
    simulator = Simulator(Workload(App(list_append.app.services, [saga]), saga.name))
    where = "raytx.actors.runtime.locking.keys_used:KeysUsed.needs"
    with Edit(where, "in reads if key not in writes}", "in ()}").applied():
        runs = (simulator.run(0, Options(transactions=4, first_example=n)) for n in range(20))
        letter, text = next(run.violation for run in runs if run.violation)
    assert letter == Guarantee.SERIALIZABLE
    assert ("a serial run" in text) is (silenced == "anomalies")


BEGUN = Begun(
    "t",
    "key",
    fingerprint=b"",
    flow="flow",
    version=1,
    input=b"",
    began_ms=0,
    deadline_ms=0,
    duration_ms=0,
    is_flow=True,
)
COMMIT = Decided("t", Decision.COMMIT, 0)
EVENT = Signalled("t", "go", item="", body=b"yes", sender="", at_ms=0)


def wait(number: int = 0) -> Staged:
    return Staged(
        "t",
        number,
        at_ms=0,
        answers=[],
        steps=[],
        wait=FlowWait("go", item="", since_ms=0, until_ms=100),
    )


def wrong(records: list, body: bytes | None = None, code: str = "") -> str:
    stored = [StoredRecord(n, 0, record) for n, record in enumerate([BEGUN, *records])]
    answers = [] if body is None else [(Signal("t", "go", item="", body=body), code)]
    return "\n".join(wrong_events(stored, answers))


@pytest.mark.parametrize(
    ("records", "body", "code", "text"),
    [
        ([wait()], b"yes", "", "was accepted, but the log does not have it"),
        ([EVENT], b"no", "", "was accepted, but the log does not have it"),
        ([EVENT], b"yes", ErrorCode.EVENT_CONFLICT, "no other body"),
        ([EVENT, COMMIT], b"yes", ErrorCode.TOO_LATE, "refused as too late"),
        ([EVENT, EVENT], None, "", "accepted ('go', '') again"),
        ([COMMIT, EVENT], None, "", "after the decision"),
        ([wait(), Woken("t", 0, 100), EVENT], None, "", "after its timeout"),
        (
            [wait(), Signalled("t", "go", item="", body=b"yes", sender="", at_ms=101)],
            None,
            "",
            "1 ms after its timeout",
        ),
        ([EVENT, wait(), Woken("t", 0, 100)], None, "", "woken without"),
        ([wait(), Woken("t", 0, 100, by_event=True)], None, "", "woken by"),
        ([wait(), Woken("t", 0, 60)], None, "", "40 ms early"),
        ([wait(), Woken("t", 1, 100)], None, "", "in which it does not sleep"),
        ([wait(), wait(1)], None, "", "while asleep"),
        ([wait(1)], None, "", "out of order"),
        (
            [wait(), Decided("t", Decision.ABORT, at_ms=0, code=ErrorCode.REPLAY)],
            None,
            "",
            "being parked",
        ),
    ],
)
def test_a_broken_history_of_events_is_reported(records, body, code, text) -> None:
    assert text in wrong(records, body, code)


def test_an_event_may_be_accepted_when_its_flow_waits_again() -> None:
    history = [wait(), Woken("t", 0, 100), wait(1), EVENT, Woken("t", 1, 5, by_event=True), COMMIT]
    assert wrong(history, b"yes") == wrong(history, b"yes", ErrorCode.TOO_LATE) == ""


class Reviewer(BaseModel):
    name: str = Field(min_length=3)


class Review(BaseModel):
    approved: bool
    stars: int = Field(gt=2)
    tone: Literal["kind", "harsh"]
    by: Reviewer
    at: datetime
    note: str | None


class Coded(BaseModel):
    model_config = ConfigDict(json_schema_extra={"examples": [{"code": "123"}]})
    code: str = Field(pattern=r"^\d{3}$")


def test_sample_events_are_generated_from_the_model_or_taken_from_its_examples() -> None:
    review = Event("review", Review)
    coded = Event("coded", Coded)
    first, second = map(review.read, sample_bodies(review))
    assert (first.approved, first.stars, first.tone, first.by.name) == (True, 3, "kind", "aaa")
    assert (second.approved, second.tone, second.note) == (False, "harsh", None)
    assert [coded.read(body).code for body in sample_bodies(coded)] == ["123"]
