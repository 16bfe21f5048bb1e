"""The ways back: pins, removed services, and the input models of other versions."""

from __future__ import annotations

from datetime import UTC, datetime
from decimal import Decimal
from enum import Enum

import pytest
from pydantic import BaseModel, Field, SecretStr

from polling import WAIT_S
from raytx import App, DefiniteError, Flow, Operator, Saga, Step, Tx, connect
from raytx.admin.audit.auditor import audit
from raytx.admin.data.backup import copy_deployment
from raytx.admin.health.diagnosis import advise
from raytx.admin.health.observation import observe
from raytx.admin.timeline.history import timeline
from raytx.storage.engines import place_at
from stored_data import clinic
from stored_data.clinic import ANN, Visit, rooms, till


async def first(tx: Tx, visit: Visit) -> int:
    await tx.step(rooms.prepare_take, visit)
    return 1


async def second(tx: Tx, visit: Visit) -> int:
    await tx.step(till.transact_pay, visit)
    await tx.step(rooms.prepare_take, visit)
    return 2


async def parent(tx: Tx, visit: Visit) -> None:
    tx.start("stay", visit, key="child")


FIRST = Flow(name="stay", input=Visit, run=first, services=[rooms])
SECOND = Flow(name="stay", version=2, input=Visit, run=second, services=[rooms, till])
PARENT = Flow(name="refer", input=Visit, run=parent, services=[rooms])
OLD = App([rooms], [FIRST])
NEW = App([rooms, till], [FIRST, SECOND, PARENT])


def start(data, app: App = NEW):
    return connect(data, app=app, in_process=True)


def version_run(client, key: str | None = None) -> int:
    return client.submit("stay", {"email": ANN}, key=key).applied().answer(WAIT_S).value


def test_a_pin_chooses_the_version_until_it_is_lifted(data, tmp_path) -> None:
    with start(data) as client:
        operator = Operator(client)
        assert version_run(client, "before") == 2
        assert operator.pin("stay", 1, who="ann", reason="a bug")
        assert not operator.pin("stay", 1, who="ann", reason="a bug")
        assert [version_run(client), version_run(client, "before")] == [1, 2]
        # The pinned version does not need the paused service.
        operator.pause(service="till", who="ann", reason="a bug")
        client.submit("refer", {"email": ANN}).applied().answer(WAIT_S)
        assert client.lookup(key="child").outcome(WAIT_S).value == 1
        operator.resume(service="till", who="ann")
        deployment = client.deployment
        (advice,) = (
            one
            for one in advise(observe(deployment.place, deployment.record, []))
            if "pinned" in one.what
        )
        assert "stay run version 1 (by ann" in advice.what
        assert "raytx unpin stay" in advice.do
    with pytest.raises(DefiniteError, match=r"pinned to version 1.*raytx unpin stay"):
        start(data, App([rooms, till], [SECOND]))
    copy_deployment(place_at(data), place_at(tmp_path / "copy"), NEW, lambda _: None)
    with start(tmp_path / "copy") as client:
        assert version_run(client) == 1
        assert [Operator(client).unpin("stay", who="ann") for _ in range(2)] == [True, False]
        assert version_run(client) == 2
        acts = [(one.act.kind.name, one.act.version) for one in Operator(client).acts()]
        assert acts[0] == ("UNPIN", 0)
        assert acts[-1] == ("PIN", 1)


def test_only_a_deployed_version_can_be_pinned(tmp_path) -> None:
    with start(tmp_path) as client:
        for saga, version, reason, problem in (
            ("stay", 3, "why", "version: stay is deployed in version 1, 2, not 3"),
            ("stay", "1", "why", "version: "),
            ("sty", 1, "why", "flow: .*stay"),
            ("stay", 1, " ", "reason: "),
        ):
            with pytest.raises(DefiniteError, match=problem):
                Operator(client).pin(saga, version, who="ann", reason=reason)
        with pytest.raises(DefiniteError, match="flow: "):
            Operator(client).unpin("sty", who="ann")
        assert Operator(client).acts() == []


def test_the_ledger_of_a_removed_service_is_audited_shown_and_copied(data, tmp_path) -> None:
    with start(data) as client:
        paid = client.submit("stay", {"email": ANN}).applied().answer(WAIT_S).transaction
    start(data, OLD).close()
    place = place_at(data)
    report = audit(place.path, OLD)
    assert report.ok, report.first_violation
    assert any("'till': the app no longer has it" in one for one in report.left_out)
    assert "till" in repr(timeline(place.path, OLD, paid).steps)
    assert copy_deployment(place, place_at(tmp_path / "copy"), OLD, lambda _: None).after.ok
    with start(tmp_path / "copy") as client:
        assert version_run(client) == 2
    clinic.assert_audit_passes(place_at(tmp_path / "copy"), NEW)


def test_a_step_may_leave_a_saga_together_with_its_service(tmp_path) -> None:
    take = Step(name="take", service="rooms", request=lambda one: one.input, compensation="free")
    pay = Step(name="pay", service="till", request=lambda one: one.input)
    before = App([rooms, till], [Saga(name="stay", input=Visit, steps=[take, pay])])
    after = App([rooms], [Saga(name="stay", input=Visit, steps=[take])])
    with start(tmp_path, before) as client:
        client.submit("stay", {"email": ANN}).applied().answer(WAIT_S)
    start(tmp_path, after).close()
    clinic.assert_audit_passes(place_at(tmp_path), after)


class Plan(Enum):
    BASIC = "basic"


class Card(BaseModel):
    token: SecretStr


class Period(BaseModel):
    number: int = Field(alias="Number")
    fee: Decimal = Decimal("1.10")
    plan: Plan = Plan.BASIC
    since: datetime = datetime(2026, 1, 1, tzinfo=UTC)
    cards: list[Card] = [Card(token=SecretStr("abc"))]


class NewCard(BaseModel):
    token: SecretStr
    brand: str = "any"


class NewPeriod(BaseModel):
    number: int = Field(alias="Number")
    fee: Decimal
    plan: Plan
    since: datetime
    cards: list[NewCard]
    seats: int = 1


async def renew(tx: Tx, period: Period) -> None:
    tx.start("renewal", period, key="next")


async def renew_anew(tx: Tx, period: NewPeriod) -> list:
    (card,) = period.cards
    return [period.number, str(period.fee), card.token.get_secret_value(), card.brand, period.seats]


RENEWAL = Flow(name="renewal", input=Period, run=renew, services=[rooms])
NEW_RENEWAL = Flow(name="renewal", version=2, input=NewPeriod, run=renew_anew, services=[rooms])
RENEWALS = App([rooms], [RENEWAL, NEW_RENEWAL])


def test_a_newer_version_accepts_the_input_model_of_an_older_one(tmp_path) -> None:
    starter = Flow(name="starter", input=Period, run=renew, services=[rooms])
    expected = [7, "1.10", "abc", "any", 1]
    with start(tmp_path / "both", RENEWALS) as client:
        assert client.submit("renewal", Period(Number=7)).outcome(WAIT_S).value == expected
        with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
            client.submit(RENEWAL, Card(token=SecretStr("abc")))
    # A flow may use the old model after the old version has been removed.
    alone = Flow(name="renewal", version=2, input=NewPeriod, run=renew_anew, services=[rooms])
    with start(tmp_path / "new", App([rooms], [starter, alone])) as client:
        client.submit(starter, Period(Number=7)).applied().answer(WAIT_S)
        assert client.lookup(key="next").outcome(WAIT_S).value == expected


def test_a_field_that_was_set_is_never_dropped_for_another_version() -> None:
    fields = Period(Number=7).model_dump(by_alias=True)
    assert RENEWAL.encode_input(NewPeriod(**fields)) == RENEWAL.encode_input(fields)
    branded = [NewCard(token=SecretStr("abc"), brand="visa")]
    for more, field in (({"seats": 2}, "seats"), ({"cards": branded}, "cards.brand")):
        with pytest.raises(DefiniteError, match=f"has the field '{field}', .* version 1 lacks"):
            RENEWAL.encode_input(NewPeriod(**fields | more))
