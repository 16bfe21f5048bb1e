"""The contract check reports a faulty service's mistakes, and nothing for a correct service."""

from __future__ import annotations

import gc
import time
from datetime import date
from decimal import Decimal
from typing import override
from uuid import UUID

import msgspec
import pytest
from pydantic import SecretStr

from raytx import Call, NotYet, Refused, Service, State
from raytx.actors import shop
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import RowState
from raytx.actors.runtime.stored_state.store import Store, row_of
from raytx.actors.runtime.under_test.local import LocalService
from raytx.actors.shop.inventory import Inventory
from raytx.actors.shop.saga import app
from raytx.application.app import App
from raytx.errors import DefiniteError
from raytx.testing import check_app, check_service
from raytx.testing.contract.report import Rule
from raytx.testing.contract.side_effects import NondeterminismCheck
from samples import sample
from unit.testing import wrong_services as wrong

SAMPLES = {"take": [{"quantity": quantity} for quantity in (1, 6, 11, -1)]}
SMALL = {"take": [{"quantity": quantity} for quantity in (1, 2, 3)]}

FLOW_RULES = {Rule.DETERMINISTIC, Rule.RUNS, Rule.PREPARES, Rule.RERUNS, Rule.CONFINED}
SERVICE_RULES = (
    set(Rule)
    - FLOW_RULES
    - {Rule.ENDS_SESSIONS, Rule.CONFORMS, Rule.UNDOES, Rule.STORES, Rule.NO_WARNINGS}
)


def check(service, **more):
    more.setdefault("cases", 5)
    return check_service(service, more.pop("requests", SAMPLES), **more)


def broken(report):
    return {finding.rule for finding in report.findings}


@pytest.mark.parametrize("service", app.services, ids=lambda service: service.name)
def test_the_shipped_services_keep_the_contract(service):
    (report,) = check_app(app, services=[service.name], examples=5, cases=sample(2, long=8), seed=1)
    assert str(report).startswith(f"service {service.name} keeps the contract (")
    assert report.ok
    assert all(counts["yes"] >= 4 for counts in report.answers.values())
    tried = {
        Rule.COVERED,
        Rule.ANSWERS,
        Rule.IDEMPOTENT,
        Rule.RETRIES,
        Rule.REPLAYS,
        Rule.CODEC,
        Rule.KEEPS_NOTHING,
    }
    if service.name != "notification":
        tried |= SERVICE_RULES - {Rule.LATE_ANSWER, Rule.COMMUTES}
    if service.name in ("inventory", "payment"):
        tried.add(Rule.COMMUTES)
    assert {rule for rule in tried if not report.checks.get(rule)} == set()


@pytest.mark.parametrize(
    "value", [(1, 2), Decimal("9.90"), date(2024, 2, 29), UUID(int=7), SecretStr("open sesame")]
)
def test_a_result_that_keeps_its_types_causes_no_finding(value):
    assert check(wrong.KeepsAValue(value)).findings == ()


def test_a_correct_service_has_no_finding():
    report = check(wrong.Shelf())
    assert report.findings == ()
    assert report.answers == {"take": {"yes": 2, "no": 1, "not_yet": 1}}
    report = check(wrong.Courier(), requests={**SAMPLES, "tell": [{"quantity": 1}]})
    assert report.findings == ()
    assert all(report.checks.get(rule) for rule in SERVICE_RULES - {Rule.COMMUTES})


@pytest.mark.parametrize("answer", [Refused("UNREACHABLE"), NotYet("the line is busy")])
def test_a_perform_that_did_nothing_may_run_again(answer):
    class Notices(Service):
        name = "notices"

        async def perform_tell(self, call: Call, request: wrong.Take) -> Refused | NotYet | None:
            return answer if request.quantity > 1 else None

    report = check(Notices(), requests={"tell": [{"quantity": 1}, {"quantity": 2}]})
    assert report.findings == ()
    assert report.checks[Rule.RETRIES]


@pytest.mark.parametrize(
    ("service", "rules", "says"),
    [
        (
            wrong.RestoresASnapshot,
            {Rule.OWN_SHARE},
            "after its rollback, the state differs from the state after only the other",
        ),
        (wrong.CommitsAnAbsoluteValue, {Rule.OWN_SHARE}, "after only the other transaction's"),
        (
            wrong.ForgetsToRelease,
            {Rule.RESTORES},
            "after the rollback, the state differs from the state before the prepare",
        ),
        (
            wrong.LeaksOnRefusal,
            {Rule.KEEPS_NOTHING},
            "prepare_take changed self.open: only the state is stored and rolled back",
        ),
        (
            wrong.CountsOnTheClass,
            {Rule.KEEPS_NOTHING, Rule.REPLAYS},
            "prepare_take changed self.numbers",
        ),
        (
            wrong.AsksTheClock,
            {Rule.REPLAYS},
            "prepare_take used the time (time) in wrong_services.py, line ",
        ),
        (
            wrong.AsksTheCalendar,
            {Rule.REPLAYS},
            "commit_take used the time (now) in wrong_services.py, line ",
        ),
        (
            wrong.DrawsLots,
            {Rule.REPLAYS},
            "prepare_take used a random number (getrandbits) in wrong_services.py, line ",
        ),
        (
            wrong.MakesUpIds,
            {Rule.REPLAYS},
            "prepare_take used a random number (urandom) in wrong_services.py, line ",
        ),
        (
            wrong.CommitMayFail,
            {Rule.FINISHES},
            "commit_take failed, so its transaction cannot end: RuntimeError: sold out",
        ),
        (wrong.ChangesItsRequest, {Rule.READ_ONLY}, "prepare_take changed its request or result"),
        (wrong.Raises, {Rule.ANSWERS}, "it raised LookupError: not enough ("),
        (wrong.RefusesAll, {Rule.COVERED}, "no sample request was accepted (NEVER)"),
        (
            wrong.LosesANote,
            {Rule.CODEC},
            "the result of prepare_take changes when encoded and decoded: Loose(pair=(1, 2)) ",
        ),
        (
            wrong.CannotReadItsVote,
            {Rule.CODEC, Rule.COVERED},
            "the result of prepare_take cannot be encoded and decoded again",
        ),
        (
            wrong.RemembersWhoAsked,
            {Rule.KEEPS_NOTHING},
            "the asynchronous part of take changed self.asked",
        ),
    ],
)
def test_a_faulty_service_is_detected(service, rules, says):
    requests = (
        {**SAMPLES, "tell": [{"quantity": 1}]} if issubclass(service, wrong.Courier) else SAMPLES
    )
    report = check(service(), requests=requests)
    assert not report.ok
    assert broken(report) == rules
    assert says in str(report)
    (finding,) = [
        finding for finding in report.findings if finding.rule is min(rules, key=list(Rule).index)
    ]
    assert finding.operation == "take"
    assert finding.replay == "seed=0"


def test_queries_that_write_or_depend_on_more_than_the_state_are_found():
    report = check(wrong.WrongQueries(), cases=0)
    found = {(finding.rule, finding.operation): finding.told for finding in report.findings}
    assert found.keys() == {
        (Rule.QUERIES, "query_counts"),
        (Rule.KEEPS_NOTHING, "recalls"),
        (Rule.REPLAYS, "dates"),
        (Rule.QUERIES, "query_fails"),
    }
    assert "state['asked']: a query only reads the state" in found[Rule.QUERIES, "query_counts"]
    assert "query_recalls changed self.known" in found[Rule.KEEPS_NOTHING, "recalls"]
    assert "KeyError: 'nothing'" in found[Rule.QUERIES, "query_fails"]


def test_a_query_needs_an_explicit_request_if_no_sample_has_its_fields():
    assert check(wrong.AsksForMore(), cases=0).ok
    requests = {**SAMPLES, "query_shelf": [{"account": "ann", "amount": 1}]}
    (finding,) = check(wrong.AsksForMore(), requests=requests, cases=0).findings
    assert finding.rule is Rule.QUERIES
    assert finding.request == {"account": "ann", "amount": 1}


def test_a_nondeterministic_service_is_found_together_with_other_findings():
    report = check(wrong.WritesAnAddress())
    assert {Rule.KEEPS_NOTHING, Rule.REPLAYS} <= broken(report)
    assert (
        "prepare_take used a value that differs between processes (id) in wrong_services.py, line "
        in str(report)
    )


def test_a_finding_shows_the_state_and_the_messages():
    (finding,) = check(wrong.ForgetsToRelease()).findings
    assert str(finding).splitlines()[1:] == [
        "  rule     a rollback restores the state before its prepare",
        "  request  {'quantity': 1}",
        "  state    held: expected nothing, found 1",
        "  state    rollbacks: expected nothing, found 1",
        "  sent     1: prepare take {'quantity': 1}",
        "  sent     1: rollback take",
        "  replay   seed=0",
    ]


def test_random_cases_find_reproducible_bugs_that_pairs_of_requests_miss():
    report = check(wrong.RestoresASnapshot(), requests={"take": [{"quantity": 3}]}, cases=15)
    finding = next((f for f in report.findings if f.rule is Rule.OWN_SHARE), None)
    assert finding is not None
    assert check(wrong.NeedsThree(), requests=SMALL, cases=0).ok
    report = check(wrong.NeedsThree(), requests=SMALL, cases=40)
    (finding,) = report.findings
    assert finding.rule is Rule.OWN_SHARE
    assert finding.replay.startswith("seed=0, case=")
    number = int(finding.replay.rpartition("=")[2])
    (again,) = check(wrong.NeedsThree(), requests=SMALL, case=number).findings
    assert again.sent == finding.sent
    assert again.difference == finding.difference
    # The finding uses the fewest transactions that reproduce the bug.
    assert len({line.partition(":")[0] for line in finding.sent}) == 3


def test_requests_about_the_same_keys_are_paired():
    requests = {
        "hold": [
            {"account": account, "amount": 1}
            for account in ("ada", "bob", "cy", "dan", "eve", "ada")
        ]
    }
    requests["hold"][-1]["amount"] = 2
    report = check(wrong.LoosensAnAccount(), requests=requests, cases=0)
    (finding,) = report.findings
    assert finding.rule is Rule.OWN_SHARE
    assert finding.difference == ("ada: expected [2], found nothing",)


def test_the_same_seed_gives_the_same_report():
    first, again = (check(wrong.NeedsThree(), requests=SMALL, cases=20, seed=4) for _ in range(2))
    assert first == again
    assert (
        check(wrong.NeedsThree(), requests=SMALL, cases=20, seed=5).findings[0].replay
        != first.findings[0].replay
    )


def test_expected_differences_can_be_declared():
    assert check(wrong.LeaksOnRefusal(), ignore_attributes=["open"]).ok
    assert check(wrong.ForgetsToRelease(), ignore_keys=["held", "rollbacks"]).ok
    assert not check(wrong.ForgetsToRelease(), ignore_keys=["rollbacks"]).ok


def test_explicit_requests_and_an_opening_are_used():
    requests = {
        "receive": [{"lines": [{"sku": "A", "quantity": 1}]}],
        "reserve": [{"order_id": "o2", "lines": [("A", 1)]}],
        "restock": [{"order_id": "o1", "return_id": "r", "lines": [("A", 1)]}],
    }
    opening = [
        ("receive", {"lines": [{"sku": "A", "quantity": 9}]}),
        ("reserve", {"order_id": "o1", "lines": [("A", 2)]}),
    ]
    assert check(Inventory(), requests=requests, opening=opening).ok
    report = check(Inventory(), requests=requests)
    assert {finding.operation for finding in report.findings} == {"reserve", "restock"}
    assert broken(report) == {Rule.COVERED}
    with pytest.raises(
        ValueError, match="'inventory' has no operation fly; it has receive, reserve, restock"
    ):
        check(Inventory(), requests={"fly": []})
    with pytest.raises(ValueError, match="opening: prepare reserve was answered NO UNKNOWN_SKU"):
        check(Inventory(), requests=requests, opening=opening[1:])
    report = check(Inventory(), requests={**requests, "receive": [{"lines": 3}]}, opening=opening)
    assert "receive: the sample request is invalid: receive: lines: " in str(report)


def test_the_shop_keeps_the_contract_with_its_flows():
    reports = check_app(shop.app, examples=5, cases=sample(2, long=8), seed=1)
    assert {*shop.app.by_service, *shop.app.by_flow} <= {report.service for report in reports}
    assert [str(report) for report in reports if not report.ok] == []


def test_an_operation_that_no_example_reaches_is_reported():
    (report,) = check_app(
        App(app.services, [s for s in app.flows if s.name != "return_items"], app.opening),
        services=["inventory"],
        examples=2,
        cases=2,
    )
    assert [(finding.rule, finding.operation) for finding in report.findings] == [
        (Rule.COVERED, "restock")
    ]


def test_callbacks_of_the_garbage_collector_are_ignored():
    def listens(_phase, _info):
        time.perf_counter()

    def code():
        for _ in range(50_000):
            circle = []
            circle.append(circle)

    check_calls = NondeterminismCheck()
    threshold = gc.get_threshold()
    gc.set_threshold(700)
    gc.callbacks.append(listens)
    try:
        check_calls.run(code)
    finally:
        gc.callbacks.remove(listens)
        gc.set_threshold(*threshold)
    assert check_calls.first_use() == ""
    assert gc.isenabled()


def test_an_aborted_opening_is_an_error():
    twice = App(app.services, app.flows, [*app.opening, app.opening[1]])
    says = "opening transaction 2 was aborted: place_order: reserve answered NO DUPLICATE_ORDER"
    with pytest.raises(DefiniteError, match=says):
        check_app(twice)


# The check also covers the guarantees that the ledger gives for every service, so it detects a
# participant with a broken ledger.


class Forgetful(Store):
    """A broken store that never finds a row again."""

    @override
    def load(self, keys):
        return {
            key: row
            for key, row in super().load(keys).items()
            if row.operation == "take" and row.request == b""
        }


class ForgetsTombstones(Store):
    @override
    def load(self, keys):
        return {key: row for key, row in super().load(keys).items() if row.request}


class ForgetsAtOpening(Store):
    def __init__(self, tables) -> None:
        super().__init__(tables)
        tables.contents.state.clear()


def rows_of(service):
    return map(row_of, service.tables.contents.rows())


def put(service, key, value):
    service.store.begin()
    service.store.write({}, {}, {key: value}, {})
    service.store.commit({}, {key: value})


class KeepsRefused(LocalService):
    @override
    def run_round(self, wall_ms, now_ms):
        mails = super().run_round(wall_ms, now_ms)
        if any(row.code == "SHORT" for row in rows_of(self)):
            put(self, "held", b"\x07")
        return mails


class AppliesLateAnswers(LocalService):
    @override
    def answer(self, key):
        # A rollback has joined the waiting call.
        if len(self._calls.waiting(key)) > 1:
            put(self, "late", b"\x01")
        super().answer(key)


class AnswersRepeatsOtherwise(LocalService):
    @override
    def run_round(self, wall_ms, now_ms):
        self._committed = {
            (row.transaction, row.step) for row in rows_of(self) if row.state is RowState.COMMITTED
        }
        return super().run_round(wall_ms, now_ms)

    @override
    def _mail(self, outcomes, now_ms):
        return super()._mail([self._changed(outcome) for outcome in outcomes], now_ms)

    def _changed(self, outcome):
        if (
            outcome.reply is None
            or (outcome.reply.transaction, outcome.reply.step) not in self._committed
        ):
            return outcome
        return msgspec.structs.replace(
            outcome, reply=msgspec.structs.replace(outcome.reply, result=b"")
        )


def over(store, make_participant=LocalService):
    """Run the correct service on a faulty store or in a faulty runtime."""

    class Broken(wrong.Courier):
        def local(self, journal, watch=None):
            made = make_participant(self, journal, watch)
            if store is not Store:
                made.store = store(made.tables)
                made._runner = RoundRunner(self.name, made._operations, made.store)
            return made

    return Broken()


@pytest.mark.parametrize(
    ("store", "make_participant", "rules"),
    [
        (Forgetful, LocalService, {Rule.IDEMPOTENT, Rule.RETRIES}),
        (ForgetsTombstones, LocalService, {Rule.EMPTY}),
        (ForgetsAtOpening, LocalService, {Rule.IDEMPOTENT, Rule.RETRIES, Rule.FINISHES}),
        (Store, KeepsRefused, {Rule.NO_LEAK, Rule.EMPTY}),
        (Store, AppliesLateAnswers, {Rule.LATE_ANSWER}),
        (Store, AnswersRepeatsOtherwise, {Rule.IDEMPOTENT}),
    ],
)
def test_a_participant_whose_ledger_is_broken_is_found(store, make_participant, rules):
    report = check(
        over(store, make_participant), requests={**SAMPLES, "tell": [{"quantity": 1}]}, cases=30
    )
    assert rules <= broken(report)


def test_a_perform_that_succeeds_twice_is_found():
    report = check(over(Forgetful), requests={"tell": [{"quantity": 1}]})
    assert "handlers ran twice for one transaction: [('perform'" in str(report)


def test_a_perform_that_runs_again_after_its_success_is_found_although_it_refuses():
    class Once(type(over(Forgetful))):
        def perform_tell(self, state: State, request: wrong.Take) -> Refused | None:
            if state.get("told"):
                return Refused("ALREADY_TOLD")
            state["told"] = [request.quantity]
            return None

    report = check(Once(), requests={"tell": [{"quantity": 1}]})
    assert "a repeated perform got the reply" in str(report)
