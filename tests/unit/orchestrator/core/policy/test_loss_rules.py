"""Every kind of evidence about a lost run is tried with every action, on a real core and log."""

from contextlib import suppress
from datetime import timedelta

import pytest

from raytx import Abort, StepError
from raytx.orchestrator.core.effects import Effects, ReplyTo
from raytx.orchestrator.core.policy.loss_rules import PERMITTED, Evidence, Permission
from raytx.orchestrator.shard.relay import _request_of
from raytx.orchestrator.transaction_log.store import LogStore
from raytx.wire.messages import ActKind, Kind
from raytx.wire.records import Act
from unit.orchestrator.core.flows.flow_bench import (
    DAY_MS,
    FlowBench,
    Number,
    approval,
    begin_as_earlier_release,
    stock,
    take,
)
from unit.orchestrator.core.lost_commits import lose_commits

PARKED = [("", "E_FAILOVER")]
# `test_receipt_checks` tries the last row on databases.
TABLE = {
    Evidence.CLEAR: "run abort drop_call drop_new_refusal caller_cancel operator_cancel",
    Evidence.NOT_DUE: "caller_cancel operator_cancel",
    Evidence.UNCHECKED: "operator_cancel",
    Evidence.RETRIED: "run drop_new_refusal operator_cancel",
    Evidence.SERVED: "run drop_call drop_new_refusal",
    Evidence.COMMITTED: "run drop_call drop_new_refusal",
}


def restored(flow, *silent: str) -> FlowBench:
    bench = FlowBench(flow, external={("stock", "take")})
    bench.silent = set(silent)
    bench.submit()
    bench.silent = set()
    return lose_commits(bench)


def test_the_table_permits_exactly_these_actions() -> None:
    found = {row: " ".join(action.name.lower() for action in PERMITTED[row]) for row in Evidence}
    assert found == TABLE


@pytest.mark.parametrize("action", Permission)
@pytest.mark.parametrize("evidence", [row for row in Evidence if row is not Evidence.COMMITTED])
def test_a_sleeper_ends_only_in_a_way_that_its_evidence_permits(evidence, action) -> None:
    async def flow(tx, _) -> None:
        await take(tx, name="pay")
        await (tx.sleep(timedelta(hours=1)) if evidence is Evidence.NOT_DUE else tx.wait(approval))
        if action is Permission.ABORT:
            raise Abort("REJECTED")
        with suppress(StepError, Abort):
            async with tx.attempt():
                await take(tx, -1 if action is Permission.DROP_NEW_REFUSAL else 1, name="extra")
                if action is Permission.DROP_CALL:
                    raise Abort("UNWANTED")

    retried = ["pay"] if evidence is Evidence.RETRIED else []
    bench = restored(flow, *retried)
    findings = {Evidence.CLEAR: (), Evidence.RETRIED: None, Evidence.SERVED: ("pay",)}
    if evidence in findings:
        bench.act(ActKind.RETRY, served=findings[evidence])
        # As in `raytx retry --sleeping`, which must not overrule the first retry.
        bench.act(ActKind.RETRY)
    bench.restart()
    if action is Permission.CALLER_CANCEL:
        bench.cancel()
    elif action is Permission.OPERATOR_CANCEL:
        bench.act(ActKind.CANCEL)
    else:
        bench.signal()
        bench.wait(DAY_MS // 12)
    is_permitted = action.name.lower() in TABLE[evidence].split()
    assert bool(bench.stored().ended_ms) == is_permitted
    assert is_permitted or not bench.steps(Kind.ROLLBACK)


async def with_fallback(tx, _) -> None:
    with suppress(StepError):
        await take(tx, -1, name="card")
    paid = await take(tx, name="invoice")
    tx.after_commit(stock.perform_mail, paid, name="mail")


@pytest.mark.parametrize(
    ("served", "commits"),
    [
        ((), True),
        (("invoice",), True),
        (("invoice", "mail"), False),
        (None, False),
        (("card",), False),
        (("invoice", "invoice.2"), False),
        (("invoice.r1",), False),
    ],
)
def test_a_retry_commits_only_together_with_all_served_steps(served, commits) -> None:
    bench = restored(with_fallback, "card")
    bench.act(ActKind.RETRY, served=served)
    expected = (["invoice"], []) if commits else ([], PARKED)
    assert (bench.steps(Kind.COMMIT), bench.marks()) == expected
    assert set(bench.steps(Kind.ROLLBACK)).isdisjoint(["card"] if served is None else served)


@pytest.mark.parametrize("served", [("crad",), ("crad", "invoice"), ("card.2",), ("Card",)])
def test_a_misspelt_step_is_not_rolled_back(served) -> None:
    bench = restored(with_fallback, "card")
    bench.act(ActKind.RETRY, served=served)
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.marks() == PARKED
    assert repr(served[0]) in bench.stored().parked[0].message


def test_a_new_refusal_may_precede_the_served_steps() -> None:
    async def flow(tx, number) -> None:
        await tx.wait(approval)
        await with_fallback(tx, number)

    bench = restored(flow)
    bench.act(ActKind.RETRY, served=("invoice", "mail"))
    bench.signal()
    assert bench.steps(Kind.COMMIT) == ["invoice"]


def test_parked_work_that_is_served_is_cancelled_only_after_a_correction() -> None:
    bench = restored(approved_later, "pay")
    bench.failing = {"pay"}
    bench.act(ActKind.RETRY, served=("pay",))
    bench.restart()
    bench.cancel()
    assert bench.said(bench.act(ActKind.CANCEL)) == ("REJECTED", "E_TOO_LATE")
    assert bench.steps(Kind.ROLLBACK) == []
    assert bench.marks() == PARKED
    bench.act(ActKind.RETRY, served=())
    bench.cancel()
    assert bench.stored().decided.code == "E_CANCELLED"


async def approved_later(tx, _) -> None:
    await take(tx, name="pay")
    await tx.wait(approval)


def test_work_that_was_not_served_outlasts_a_restart_with_a_new_deadline() -> None:
    bench = restored(with_fallback, "card")
    bench.wait(DAY_MS)
    bench.silent = {"card"}
    bench.act(ActKind.RETRY, served=())
    bench.silent = set()
    bench.restart()
    assert bench.steps(Kind.COMMIT) == ["invoice"]


def test_a_served_sleeper_is_parked_if_it_wakes_after_its_keys_have_expired() -> None:
    bench = restored(approved_later)
    bench.act(ActKind.RETRY, served=("pay",))
    bench.wait(DAY_MS)
    bench.signal()
    assert bench.sent == []
    assert bench.marks() == PARKED


@pytest.mark.parametrize("served", [(), ("pay",)])
def test_a_finding_says_nothing_about_a_later_loss(served) -> None:
    bench = restored(approved_later)
    bench.act(ActKind.RETRY, served=served)
    lose_commits(bench).signal()
    assert bench.sent == []
    assert bench.marks() == PARKED


def test_closing_ends_the_doubt_of_only_the_loss_that_the_operator_has_seen() -> None:
    bench = restored(approved_later)
    closing = Act(
        transaction="", kind=ActKind.CLOSE_LOSS, who="ann", reason="", at_ms=1, loss_ms=bench.now_ms
    )
    assert [bench.log.pause(closing, bench.now_ms) for _ in range(2)] == [True, False]
    assert not bench.log.last_loss().is_in_doubt(bench.stored().begun)
    assert not lose_commits(bench).log.pause(closing, bench.now_ms)
    assert bench.said(bench.cancel()) == ("REJECTED", "E_UNAVAILABLE")


def of_release_0_3(flow, monkeypatch) -> FlowBench:
    with monkeypatch.context() as patch:
        patch.setattr(LogStore, "_note_upgrade", lambda *_: None)
        begin_as_earlier_release(patch)
        bench = FlowBench(flow, external={("stock", "take")})
        bench.silent = {"take"}
        bench.submit()
    return bench


@pytest.mark.parametrize("is_delayed", [False, True])
@pytest.mark.parametrize(("is_upgrade", "days", "parks"), [(1, 90, 2), (1, 2, 5), (0, 90, 5)])
def test_an_upgrade_does_not_revive_an_old_loss(monkeypatch, is_delayed, is_upgrade, days, parks):
    async def renewal(tx, number) -> None:
        if number.n > 1 and not is_delayed:
            await tx.sleep(timedelta(days=1))
        await take(tx)
        at = tx.now + timedelta(days=1) if is_delayed else None
        tx.start("order", Number(n=number.n + 1), key="k" * (number.n + 1), at=at)

    bench = of_release_0_3(renewal, monkeypatch)
    parked = []
    if not is_upgrade:
        bench.restart()
    lose_commits(bench, days).silent = {"start"}
    for key in ("k" * count for count in range(1, 6)):
        for _ in range(2):
            if bench.marks(key):
                parked.append(len(key))
                bench.act(ActKind.RETRY, key=key)
            if not bench.stored(key).decided:
                bench.wait(DAY_MS)
        assert bench.stored(key).decided.commits == ["take"]
        sent = [command for command in bench.sent if command.transaction == bench.id(key)]
        start = _request_of(0, sent[-1], sender=None)
        bench.run(bench.core.submit([(ReplyTo(key, 0), start)], bench.now_ms))
    # The first delay has passed by the time of the retry.
    assert parked == [1, 2, 3, 4, 5][: parks + is_delayed]


def test_a_sleeper_that_was_confirmed_long_before_the_upgrade_can_be_cancelled(monkeypatch) -> None:
    bench = lose_commits(of_release_0_3(approved_later, monkeypatch), 8)
    assert bench.said(bench.cancel()) == ("REJECTED", "E_UNAVAILABLE")
    bench.run(Effects(records=[Act(bench.id(), ActKind.RETRY, "ann", reason="", at_ms=1)]))
    assert bench.said(bench.cancel()) == ("ABORTED", "E_CANCELLED")


@pytest.mark.parametrize("step", ["", "01a2-pay-commit", "pay,ship", "x" * 99])
def test_a_served_step_must_look_like_a_name(step) -> None:
    bench = restored(approved_later)
    assert bench.said(bench.act(ActKind.RETRY, served=(step,))) == ("REJECTED", "E_INVALID_INPUT")


def test_nothing_is_served_without_a_loss() -> None:
    bench = FlowBench(approved_later)
    bench.submit()
    assert bench.said(bench.act(ActKind.RETRY, served=("pay",))) == ("REJECTED", "E_INVALID_INPUT")
