"""`raytx status` reports each problem with its remedy, and nothing if all is well."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest

from raytx.admin.health import order_rules
from raytx.admin.health.abort_jumps import AbortJump
from raytx.admin.health.advice import Severity
from raytx.admin.health.deployment_rules import RESTARTS_MAX
from raytx.admin.health.diagnosis import RULES, advise, is_healthy
from raytx.admin.health.observation import (
    FailingFlow,
    Observed,
    describe_pause,
    unauthenticated_address,
)
from raytx.deploy.record import RunMode
from raytx.errors import ErrorCode
from raytx.orchestrator.transaction_log.queries import Backlog, TransactionSummary
from raytx.retry import PROVIDER_IS_DOWN, PROVIDER_REPLAYS
from raytx.storage.data_directory import DataDirectory
from raytx.storage.place import DeployedRelease, DeploymentRecord, Loss
from raytx.storage.processes import this_process
from raytx.wire.log_messages import Pause, Pin
from raytx.wire.records import Parked
from raytx.wire.timed_faults import FaultKind, FaultReport, TimedFault
from unit.admin.health_fixtures import DATABASE, FAILING, LOCK_WAIT, NOW_MS, WELL, actor, shard

PARTITION = TimedFault("1", "service-payment", FaultKind.PARTITION)

HELD_REFUSALS = {"steps": 412, "within_ms": 300_000, "key": "'tea'", "holder": "01ab"}
HELD = {"name": "payouts", "rule": "", "tick_ms": 0, "transaction": "", "outcome": ""}
HELD |= {"through_ms": 0, "code": "E_SCHEDULE_HELD"}
UNDONE = {"name": "pay", "code": "E_TIMEOUT", "count": 2, "at_ms": 1, "example": "0" * 32}
PAUSE = {"calls_per_s": 0, "paused_ms": 8_200, "waiting": 3, "waited_ms": 10}
TYPO = FailingFlow(
    "pay", failed=54, decided=100, codes=["E_FLOW_FAILED"], example="01ab", message="amout"
)
REFUSED = TransactionSummary(
    "a",
    "k",
    "pay",
    version=1,
    state="aborted",
    business_key="",
    began_ms=1,
    deadline_ms=1,
    decided_ms=1,
    ended_ms=1,
    code="NO",
    message="",
    service="",
    step="",
    attempts=1,
    parked=False,
)
JUMP = AbortJump(
    "pay",
    deployed_ms=1,
    good=DeployedRelease("a1", "", 0),
    share_before=0.02,
    aborted=45,
    decided=50,
    example=REFUSED,
    since_ms=1,
    until_ms=0,
)


def told(**changed: Any) -> list[tuple[Severity, str, str]]:
    values = {name: getattr(WELL, name) for name in Observed.__slots__} | changed
    return [advice[:3] for advice in advise(Observed(**values))]


def test_without_problems_there_is_no_advice() -> None:
    assert advise(WELL) == []
    assert is_healthy(WELL, [])


@pytest.mark.parametrize(
    ("changed", "severity", "what", "do"),
    [
        (
            {"actors": [actor(rate_limit=PAUSE)]},
            "warn",
            "3 calls waiting for a rate limit; its provider has asked for a pause of another 9 s",
            "RateLimit(calls_per_s=",
        ),
        (
            {"actors": [actor(hung_calls={"prepare_pay (cards.py, line 7)": 3})]},
            "warn",
            "3 hung threads in prepare_pay (cards.py, line 7)",
            "a timeout",
        ),
        (
            {"actors": [actor(queues_for_threads=True)]},
            "warn",
            "calls are waiting for the small thread pool of asyncio.to_thread",
            "plain `def`",
        ),
        (
            {"actors": [actor("log"), actor(state="unreachable")]},
            "bad",
            "service-payment does not answer",
            "logs/payment-*.jsonl",
        ),
        (
            {"actors": [actor(state="refused", detail="x.sqlite: it is an older copy")]},
            "bad",
            "older copy",
            "whole data directory",
        ),
        (
            {
                "actors": [
                    actor("log", state="recovering", detail="the database cannot be opened for now")
                ]
            },
            "warn",
            "log is recovering: the database",
            "logs/log-*.jsonl",
        ),
        (
            {"actors": [actor(restarts=RESTARTS_MAX)]},
            "warn",
            "restarted 5 times",
            "stuck, crashed, fatal",
        ),
        (
            {"backlog": Backlog(deferred={"mail.send": 2_000})},
            "warn",
            "2,000 committed transactions waiting on disk for the after-commit step mail.send",
            "continue automatically",
        ),
        ({"backlog": Backlog(parked={("", "E_FAILOVER"): 1})}, "bad", "1 parked", "reconcile"),
        ({"is_inspected": True, "backlog": Backlog(overdue=3)}, "bad", "--paused", "raytx up"),
        ({"without_reserve": ["services/payment.sqlite"]}, "bad", "E_DISK_FULL", "free disk space"),
        (
            {"actors": [actor("shard-0", overloaded={"order": "too many wait for payment"})]},
            "warn",
            "of order are refused (E_OVERLOADED): too many wait for payment",
            "open_transactions_max",
        ),
        (
            {"actors": [actor("shard-0", refusals={"E_OVERLOADED": [7, NOW_MS - 3_000, "full"]})]},
            "warn",
            "7 submits refused with E_OVERLOADED since the shards started, the last one 3 s",
            "same key",
        ),
        ({"has_lost_guardian": True}, "warn", "guardian process has died", "raytx up"),
        ({"deploying": ""}, "warn", "in progress: `raytx reload` is checking", "wait"),
        ({"deploying": "b2", "release": "a1"}, "warn", "b2 is starting beside release a1", "wait"),
        (
            {"failing_flows": [TYPO], "release": "b2", "previous_release": "a1"},
            "warn",
            "of pay aborted for technical reasons under release b2: E_FLOW_FAILED (amout)",
            "`raytx reload --previous` returns to release a1",
        ),
        ({"abort_jumps": [JUMP]}, "warn", "pay jumped from 2% to 90%", "raytx redrive --flow pay"),
        (
            {
                "actors": [
                    actor("shard-0", recent_decisions={"pay": [[NOW_MS, "SOLD_OUT", "t"]] * 10})
                ]
            },
            "warn",
            "nearly all transactions of pay abort, most often with SOLD_OUT",
            "`raytx show t`",
        ),
        ({"failing_flows": [TYPO]}, "warn", "54 of 100 recent", "put the previous code back"),
        (
            {
                "actors": [
                    actor(state="refused", detail="a migration", refusal={"code": "E_CONFIG"})
                ]
            },
            "bad",
            "a migration",
            "`raytx reload`",
        ),
        ({"free_bytes": 500 << 20}, "warn", "only 500 MiB left", "free disk space"),
        (
            {"actors": [shard(payment="open", inventory="closed")]},
            "bad",
            "payment has been down for 12 s (no answer)",
            "logs/payment-*",
        ),
        (
            {"actors": [shard(payment="half_open")], "refused_without": {"payment": ["order"]}},
            "bad",
            "E_UNAVAILABLE",
            "closes automatically",
        ),
        (
            {"backlog": Backlog(parked={("payment", "E_VIOLATION"): 2})},
            "warn",
            "2 parked at payment: E_VIOLATION",
            "which database was changed",
        ),
        (
            {
                "backlog": Backlog(
                    forgotten=[Parked.wait("t", "pay", 1, reason="rollback_pay", service="cards")]
                )
            },
            "warn",
            "1 rollback of undecided flows stopped at cards: E_KEY_FORGOTTEN",
            "raytx retry --rollbacks-of cards --not-served",
        ),
        (
            {"backlog": Backlog(parked={("post", "UNDELIVERABLE"): 1})},
            "warn",
            "1 parked at post",
            "what the service reports",
        ),
        (
            {"backlog": Backlog(parked={("", "E_UNKNOWN_SAGA"): 1})},
            "warn",
            "1 parked: E_UNKNOWN_SAGA",
            "version of the flow",
        ),
        (
            {"backlog": Backlog(overdue=7)},
            "bad",
            "7 transactions still undecided more than 10 s after",
            "logs/shard-*.jsonl",
        ),
        (
            {
                "backlog": Backlog(overdue=1),
                "actors": [actor("shard-0", awaited_deciders={"stock": ["a"]})],
            },
            "bad",
            "1 transaction still undecided more than 10 s after",
            "the database of stock, which commits last",
        ),
        (
            {"backlog": Backlog(unfinished=4, oldest_unfinished_ms=90_000)},
            "warn",
            "4 decided but not finished, the oldest for 90 s",
            "raytx show",
        ),
        (
            {"actors": [actor("shard-0", failing=[FAILING | {"message": "answered 503"}])]},
            "warn",
            "1 step of decided transactions failing at post: BOUNCED (answered 503)",
            "raytx show a",
        ),
        (
            {
                "actors": [
                    actor(figures={"metrics": {"in_doubt": [{"service": "payment", "value": 3}]}})
                ]
            },
            "warn",
            "3 prepared but undecided at payment",
            "asks for the decision automatically",
        ),
        (
            {"actors": [actor("service-stock", held_refusals=HELD_REFUSALS)]},
            "warn",
            "stock refused 412 steps in 5 min: 01ab holds key 'tea'",
            "use state.take and state.add; `raytx cancel 01ab` frees it",
        ),
        ({"unauthenticated": "192.0.2.7:6379"}, "warn", "192.0.2.7:6379", "RAY_AUTH_MODE=token"),
        (
            {"actors": [actor("service-wallet", role="wallet", lock_waits=[LOCK_WAIT])]},
            "warn",
            'a step pay has waited 12.00 s for key "ann" at wallet, held by b',
            "raytx show b",
        ),
        (
            {"actors": [actor("shard-0", crowded=["renew"])]},
            "warn",
            "flows of renew",
            "--flow renew",
        ),
        (
            {"actors": [actor("shard-0", schedules=[HELD], schedule_states=[HELD])]},
            "bad",
            "schedule payouts cannot start its tick",
            "raytx catch-up payouts",
        ),
        (
            {"actors": [actor("log", undone=[UNDONE])]},
            Severity.WARN,
            "2 started or scheduled transactions of pay aborted with E_TIMEOUT",
            "raytx list --flow pay --code E_TIMEOUT",
        ),
        (
            {"backlog": Backlog(parked={("(raytx)", "E_TOO_LATE"): 1})},
            "warn",
            "1 parked at (raytx): E_TOO_LATE",
            "raytx resolve",
        ),
        (
            {
                "backlog": Backlog(
                    parked={("pay", "E_X"): 2}, parked_messages={("pay", "E_X"): "KeyError"}
                )
            },
            "warn",
            "2 parked at pay: E_X (KeyError)",
            "raytx list --parked",
        ),
        ({"actors": [actor(database=DATABASE)]}, "bad", "prepared for 10 s in shop", "settle"),
        ({"actors": [actor(warnings=["pay hides"])]}, "warn", "hides", "hazards.md"),
        (
            {"pauses": [Pause("", "payment", who="ann", reason="", at_ms=0)]},
            "warn",
            "paused: service payment",
            "`raytx resume --service payment`",
        ),
        (
            {"pins": [Pin("pay", version=1, who="ann", reason="a bug", at_ms=0)]},
            "warn",
            "pay run version 1",
            "unpin pay",
        ),
        (
            {"unreadable": "no server"},
            "bad",
            "the database is unavailable: no server",
            "raytx doctor",
        ),
        (
            {"actors": [actor("log", waiting_for="room")], "unreadable": "no server"},
            "bad",
            "unavailable or full: log waiting for room",
            "promote its standby",
        ),
        (
            {"actors": [actor("log", waiting_for="the database, for 3 s: no answer")]},
            "bad",
            "the database does not answer: log waiting",
            "replaces a dead connection",
        ),
        (
            {"losses": [Loss(at_ms=9, kept_ms=1, turns=5, decisions=3, is_counted=True)]},
            "bad",
            "lost 3 decisions",
            "raytx reconcile",
        ),
        (
            {"actors": [actor("shard-0", role="orchestrator", holds_sales=True)]},
            "bad",
            "sales are held",
            "raytx reconcile",
        ),
        (
            {"actors": [actor("service-payment", role="payment", faults={"decline": 0.5})]},
            "warn",
            "payment simulates faults: decline=0.5",
            "client.set_faults('payment', None)",
        ),
        (
            {"actors": [actor("log", timed_faults=[FaultReport(PARTITION, 9_000, 1)])]},
            "warn",
            "payment is cut off from the other actors",
            "client.heal('payment')",
        ),
    ],
)
def test_every_rule_reports_its_problem(
    changed: dict[str, Any], severity: str, what: str, do: str
) -> None:
    ((found, said, remedy),) = told(**changed)
    assert found == severity
    assert what in said
    assert do in remedy


def test_every_rule_has_a_test_case() -> None:
    cases = next(
        mark
        for mark in test_every_rule_reports_its_problem.pytestmark
        if mark.name == "parametrize"
    ).args[1]
    values = {name: getattr(WELL, name) for name in Observed.__slots__}
    assert [
        rule.__name__
        for rule in RULES
        if not any(list(rule(Observed(**values | case[0]))) for case in cases)
    ] == []


def test_old_refusals_and_caller_errors_cause_no_advice() -> None:
    refusals = {"E_OVERLOADED": [7, NOW_MS - 60_000, "full"], "E_KEY_CONFLICT": [1, NOW_MS, ""]}
    assert told(actors=[actor("shard-0", refusals=refusals)]) == []


def test_every_built_in_reason_for_parking_has_its_own_remedy() -> None:
    remedies = {
        told(backlog=Backlog(parked={("s", code): 1}))[0][2]
        for code in (
            ErrorCode.SERVICE_UNAVAILABLE,
            ErrorCode.SERVICE_ERROR,
            ErrorCode.BUILDER_FAILED,
            ErrorCode.UNKNOWN_SAGA,
            ErrorCode.QUARANTINED,
            ErrorCode.SUSPECT,
            ErrorCode.VIOLATION,
            "ITS_OWN",
        )
    }
    assert len(remedies) == 8


def test_reports_from_several_shards_give_one_line_per_service() -> None:
    assert (
        len(
            told(
                actors=[shard(payment="open"), shard(payment="half_open"), shard(payment="closed")]
            )
        )
        == 1
    )


def test_no_single_actor_is_blamed_when_all_actors_are_silent() -> None:
    silent = [actor(name, state="unreachable") for name in ("log", "shard-0", "service-payment")]
    ((severity, what, do),) = told(actors=silent)
    assert severity == "bad"
    assert what == "no actor answers"
    assert "supervisor" in do


def test_the_worst_problem_comes_first() -> None:
    found = told(
        actors=[actor(restarts=9), actor("log", state="unreachable"), shard(payment="open")],
        free_bytes=1,
    )
    assert [severity for severity, _, _ in found] == ["bad", "bad", "warn", "warn"]


def test_a_deployment_with_warnings_only_is_healthy() -> None:
    warned = Observed(actors=[actor()], backlog=Backlog(parked={("payment", "E_VIOLATION"): 2}))
    assert is_healthy(warned, advise(warned))
    for unwell in (
        Observed(actors=[actor(state="recovering")]),
        Observed(actors=[shard(payment="open")]),
    ):
        assert not is_healthy(unwell, advise(unwell))


def test_a_database_without_its_reserved_space_is_reported(tmp_path: Path) -> None:
    directory = DataDirectory(tmp_path)
    for path in (directory.log_path, directory.service_path("payment")):
        path.parent.mkdir()
        path.touch()
        path.with_name(f"{path.name}.ballast").touch()
    assert directory.without_reserve(["payment", "elsewhere"]) == []
    directory.service_path("payment").with_name("payment.sqlite.ballast").unlink()
    assert directory.without_reserve(["payment", "elsewhere"]) == ["services/payment.sqlite"]


def test_a_pause_is_described_with_its_operator_and_reason() -> None:
    assert (
        describe_pause(Pause(flow="", service="payment", who="ann", reason="bank is down", at_ms=1))
        == "service payment (by ann since 1970-01-01T00:00:00.001Z: bank is down)"
    )
    assert (
        describe_pause(Pause("refund", service="", who="ann", reason="", at_ms=1))
        == "flow refund (by ann since 1970-01-01T00:00:00.001Z)"
    )
    assert "tok_" not in describe_pause(
        Pause("refund", service="", who="tok_who", reason="card tok_live123 leaks", at_ms=1)
    )


@pytest.mark.parametrize(
    ("changed", "environment", "found"),
    [
        ({}, {}, "192.0.2.7:6379"),
        ({}, {"RAY_AUTH_MODE": "disabled"}, "192.0.2.7:6379"),
        ({}, {"RAY_AUTH_MODE": "token"}, ""),
        ({"own_head": True}, {}, ""),
        ({"token_path": "/srv/token"}, {}, ""),
        ({"address": "127.0.0.1:6379"}, {}, ""),
        ({"address": "localhost:6379"}, {}, ""),
        ({"address": "[::1]:6379"}, {}, ""),
        ({"address": "head.example.org:6379"}, {}, "head.example.org:6379"),
    ],
)
def test_a_cluster_without_authentication_is_reported(
    changed: dict[str, Any], environment: dict[str, str], found: str
) -> None:
    record = DeploymentRecord(
        schema=1,
        protocol=1,
        state="serving",
        namespace="n",
        run="r",
        app="a",
        app_path=[],
        settings={},
        owner=this_process(),
        keeper=False,
        services=[],
        shards=1,
        **{"address": "192.0.2.7:6379"} | changed,
    )
    assert unauthenticated_address(record, environment) == found


@pytest.mark.parametrize(("serving_ms", "expected"), [(500, True), (10_001, False)])
def test_a_new_shard_has_time_to_abort_what_expired_while_it_was_down(serving_ms, expected):
    actors = [actor("log", serving_ms=1), actor("shard-0", serving_ms=serving_ms)]
    observed = Observed(actors=actors, backlog=Backlog(overdue=443))
    (advice,) = advise(observed)
    assert "443 transactions still undecided" in advice.what
    assert is_healthy(observed, [advice]) is expected


@pytest.mark.parametrize(
    ("counts", "expected"), [((0, 0), []), ((0, 2), ["2"]), ((0, None), ["443"])]
)
def test_work_whose_deadline_the_shards_have_extended_is_not_overdue(counts, expected):
    shards = [actor(f"shard-{number}", overdue=count) for number, count in enumerate(counts)]
    advice = advise(Observed(actors=[actor("log"), *shards], backlog=Backlog(overdue=443)))
    assert [one.what.split()[0] for one in advice] == expected


def test_no_remedy_for_one_process_needs_ray() -> None:
    (cases,) = (one.args[1] for one in test_every_rule_reports_its_problem.pytestmark)
    # One process has no reloads, and no guardian that restarts it.
    of_ray = {"deploying", "previous_release", "crash", "has_lost_guardian"}
    for changed, *_ in cases:
        if of_ray.isdisjoint(changed):
            for _, _, remedy in told(**changed, mode=RunMode.ONE_PROCESS):
                assert not re.search(r"raytx reload|raytx up`|logs/|Ray", remedy)


@pytest.mark.parametrize("mode", [RunMode.ON_RAY, RunMode.ONE_PROCESS])
def test_an_inspection_is_ended_with_down_since_a_restarted_replica_stays_paused(mode) -> None:
    ((_, _, remedy),) = told(is_inspected=True, mode=mode)
    assert f"`raytx down` and then `{mode.up}`" in remedy


def test_parked_steps_are_counted_by_their_cause() -> None:
    place = "(pay.py, line 7, in perform_refund: post())"
    messages = {
        f"APIError: request 1 {place}{PROVIDER_REPLAYS}": 1,
        f"APIError: request 2 {place}{PROVIDER_REPLAYS}": 2,
        f"APIError: request 3 {place}{PROVIDER_IS_DOWN}": 4,
        f"KeyError: 'amount' {place}": 8,
    }
    pair = ("pay", "E_SERVICE_ERROR")
    found = told(backlog=Backlog(parked={pair: 15}, parked_variants={pair: messages}))
    replays = {what.split()[0]: "replays a stored error" in do for _, what, do in found}
    assert replays == {"3": True, "4": False, "8": False}


def test_an_outage_counts_the_steps_that_it_has_parked_at_a_service_once() -> None:
    parked = {("cards", "E_SERVICE_ERROR"): 27, ("cards", "E_SERVICE_UNAVAILABLE"): 13}
    found = order_rules.parked(Observed(actors=[], backlog=Backlog(parked=parked)))
    assert {advice.brief for advice in found} == {"40 parked at cards"}
