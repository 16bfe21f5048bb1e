"""Problems with one cause are shown as one, and unrelated problems stay apart."""

import io
from dataclasses import replace

import pytest
from rich.console import Console

from raytx.admin.health.abort_jumps import AbortJump
from raytx.admin.health.advice import incidents, warning
from raytx.admin.health.diagnosis import advise, apply_rules
from raytx.admin.health.observation import FailingFlow
from raytx.cli.status import advice_text
from raytx.orchestrator.transaction_log.queries import Backlog, TransactionSummary
from raytx.retry import PROVIDER_IS_DOWN
from raytx.storage.place import DeployedRelease
from unit.admin.health_fixtures import DATABASE, FAILING, LOCK_WAIT, NOW_MS, WELL, actor, shard


def refusal(*, count, at_ms, message):
    """A shard's figures for one code of refusal."""
    return [count, at_ms, message]


ERROR = "ConnectError: all connection attempts failed"
FAILURE = FAILING | {
    "transaction": "b",
    "service": "payment",
    "message": ERROR,
    "is_decided": False,
}
WALLET = actor(
    "service-wallet",
    role="wallet",
    lock_waits=[LOCK_WAIT],
    figures={"metrics": {"in_doubt": [{"service": "wallet", "value": 3}]}},
)
REFUSALS = {"E_UNAVAILABLE": refusal(count=7, at_ms=NOW_MS, message=ERROR)}
OUTAGE = replace(
    WELL,
    actors=[shard({"failing": [FAILURE], "refusals": REFUSALS}, payment="open"), WALLET],
    failing_flows=[
        FailingFlow(
            "pay",
            failed=9,
            decided=40,
            codes=["E_SERVICE_UNAVAILABLE"],
            example="a",
            service="payment",
            is_outage=True,
        )
    ],
    backlog=Backlog(unfinished=4, deferred={"payment.refund": 2}),
)


def headlines(observed) -> list[str]:
    return [incident.headline for incident in incidents(apply_rules(observed))]


def test_an_outage_is_one_short_line_with_counts_and_no_advice_to_cancel() -> None:
    sheet = io.StringIO()
    Console(file=sheet, width=400).print(advice_text(list(apply_rules(OUTAGE))))
    (incident,) = incidents(apply_rules(OUTAGE))
    assert incident.severity == "bad"
    assert incident.headline == "payment has been down for 12 s"
    assert incident.counts == [
        "steps that need payment wait",
        "9 of 40 recent transactions of pay aborted",
        "7 submits refused with E_UNAVAILABLE",
        "1 step failing at payment",
        "2 committed transactions waiting for payment.refund",
        "3 steps held at wallet",
        "1 step waiting for locks at wallet",
        "4 decided but not finished",
    ]
    assert all(count in sheet.getvalue() for count in incident.counts)
    assert not any(word in sheet.getvalue() for word in ("cancel", "ConnectError"))
    assert ERROR in " ".join(incident.details)


def test_the_json_keeps_every_entry_with_its_four_fields() -> None:
    entries = [list(advice.to_json()) for advice in advise(OUTAGE)]
    assert entries == [["severity", "what", "do", "since_ms"]] * 8


@pytest.mark.parametrize(
    ("changed", "other"),
    [
        ({"backlog": Backlog(parked={("payment", "E_VIOLATION"): 1})}, "1 parked"),
        ({"backlog": Backlog(deferred={"mail.send": 1})}, "mail.send"),
        ({"backlog": Backlog(overdue=1)}, "still undecided"),
        (
            {
                "failing_flows": [
                    FailingFlow(
                        "pay",
                        failed=9,
                        decided=9,
                        codes=["E_FLOW_FAILED"],
                        example="a",
                        message="typo",
                    )
                ]
            },
            "typo",
        ),
        ({"actors": [*OUTAGE.actors, shard(post="open")]}, "post has been down"),
    ],
)
def test_an_outage_hides_no_problem_with_another_cause(changed, other) -> None:
    assert [other in headline for headline in headlines(replace(OUTAGE, **changed))] == [
        False,
        True,
    ]


@pytest.mark.parametrize(("holder", "count"), [("b", 1), ("c", 2)])
def test_a_failing_step_explains_only_the_waits_for_its_own_locks(holder, count) -> None:
    wallet = actor("service-wallet", role="wallet", lock_waits=[LOCK_WAIT | {"holder": holder}])
    actors = [actor("shard-0", failing=[FAILURE]), wallet]
    assert len(headlines(replace(WELL, actors=actors))) == count


@pytest.mark.parametrize(
    ("deepest", "headline"),
    [
        (actor(state="unreachable"), "service-payment does not answer"),
        (actor(role="payment", database=DATABASE | {"problem": "no route"}), "no route"),
        (actor("log", waiting_for="the server"), "the database is unavailable or full"),
    ],
)
def test_the_deepest_cause_is_the_headline(deepest, headline) -> None:
    (found,) = headlines(replace(OUTAGE, actors=[*OUTAGE.actors, deepest]))
    assert found.startswith(headline)


def test_problems_that_explain_each_other_are_still_shown() -> None:
    one = warning("one", "", disrupts=["a"], depends_on=["b"])
    other = warning("other", "", disrupts=["b"], depends_on=["a"])
    assert incidents([one, other]) == [(one, [other])]


def test_timeouts_behind_one_failing_call_are_its_consequence_before_any_breaker_opens() -> None:
    failure = FAILURE | {"message": ERROR + PROVIDER_IS_DOWN}
    timeouts = FailingFlow(
        "pay",
        failed=9,
        decided=40,
        codes=["E_TIMEOUT"],
        example="a",
        service="wallet",
        is_outage=True,
    )
    actors = [actor("shard-0", failing=[failure]), WALLET]
    (incident,) = incidents(apply_rules(replace(WELL, actors=actors, failing_flows=[timeouts])))
    assert incident.headline == "payment is unavailable"
    assert incident.counts[:2] == [
        "1 step failing at payment",
        "9 of 40 recent transactions of pay aborted",
    ]


def test_an_outage_just_after_a_deploy_still_offers_the_rollback() -> None:
    example = TransactionSummary(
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
        code="E_TIMEOUT",
        message="",
        service="",
        step="",
        attempts=1,
        parked=False,
    )
    jump = AbortJump(
        "pay",
        deployed_ms=1,
        good=DeployedRelease("a1", "", 0),
        share_before=0,
        aborted=9,
        decided=9,
        example=example,
        since_ms=1,
        until_ms=0,
    )
    releases = [jump.good, DeployedRelease("b2", "", 1)]
    observed = replace(OUTAGE, abort_jumps=[jump], releases=releases, previous_release="a1")
    (incident,) = incidents(apply_rules(observed))
    assert "if the release is at fault, `raytx reload --previous`" in incident.remedy


def test_the_queue_that_an_outage_leaves_behind_is_one_problem_too() -> None:
    wallet = actor("service-wallet", role="wallet", lock_waits=[LOCK_WAIT])
    timeouts = FailingFlow(
        "pay",
        failed=9,
        decided=40,
        codes=["E_TIMEOUT"],
        example="a",
        service="wallet",
        is_outage=True,
    )
    observed = replace(WELL, actors=[wallet], failing_flows=[timeouts])
    assert headlines(observed) == ["1 step waiting for locks at wallet"]
