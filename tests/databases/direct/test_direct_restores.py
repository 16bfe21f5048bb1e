"""The stories of `docs/how-to/recover.md`, with a direct step in place of each other kind.

An order takes money in one step of any kind, and then charges a card. `STORIES` says how each
story ends with a direct step, and lists every other end with its reason.
"""

from typing import NamedTuple

import pytest

from databases.banks import Cards, sql
from polling import WAIT_S, until
from raytx import Call, DefiniteError
from raytx.orchestrator.core.flows.driver import FlowDriver

STEPS = {
    "direct": lambda cents: ("east.hold", cents),
    "transact": lambda cents: ("east.add", (0, -cents)),
    "provider": lambda cents: ("cards.charge", f"fee {cents}"),
}


class End(NamedTuple):
    """`taken` is the money that the step has taken in all, and `charges` counts the captures."""

    state: str
    taken: int
    charges: int


class Captures(Cards):
    """Like a real provider, it captures once for each key."""

    def __init__(self):
        super().__init__()
        self.captured = {}

    async def commit_charge(self, call: Call, request: str, result: str) -> None:
        self.captured[call.reference] = request


class Story:
    def __init__(self, rig, ops, monkeypatch, kind):
        self.rig = rig
        self.ops = ops
        self.patch = monkeypatch
        self.kind = kind
        self.card = "card"
        rig.cards = Captures()
        assert rig.client

    def submit(self, cents=10):
        async def order(tx, cents):
            await tx.step(*STEPS[self.kind](cents), name="take")
            if self.card:
                await tx.step("cards.charge", self.card)

        return self.rig.submit(order, cents, key="order")

    def lose_the_order(self):
        self.ops.back_up()
        self.submit().applied().answer(WAIT_S)
        self.ops.restore()

    def lose_the_commit(self):
        commit = FlowDriver._commit
        with self.patch.context() as patch:
            patch.setattr(FlowDriver, "_commit", lambda *it: self.ops.back_up() and commit(*it))
            self.submit().applied().answer(WAIT_S)
        self.ops.restore()
        self.ops.await_parking()

    def lose_the_open_order(self):
        reached = []
        self.ops.back_up()
        with self.patch.context() as patch:
            patch.setattr(FlowDriver, "_commit", lambda *_: reached.append(None))
            handle = self.submit()
            until(lambda: bool(reached))
            self.rig.client.abandon(handle)
            self.ops.restore()
        assert self.rig.client
        if self.kind == "transact":
            (vote,) = self.ops.command("settle", exit_code=1)["votes"]
            self.ops.command("settle", "--roll-back", vote["transaction"])

    def retry(self, served):
        old = self.ops.stored().parked
        self.ops.operator.retry(["order"], who="me", served=served)
        until(lambda: self.ops.stored().parked != old)

    def cancel(self):
        try:
            self.rig.client.cancel(key="order").applied().answer(WAIT_S)
        except DefiniteError as error:
            return self.books(f"refused with {error.code}")
        return self.end()

    def end(self):
        def state():
            stored = self.ops.stored()
            if stored and stored.parked:
                return f"parked with {stored.parked[0].code}"
            return stored and stored.ended_ms and (stored.decided.code or "committed")

        found = []
        until(lambda: found.append(state()) or bool(found[-1]))
        return self.books(found[-1])

    def books(self, state):
        captured = list(self.rig.cards.captured.values())
        fees = [int(request.split()[1]) for request in captured if request != "card"]
        taken = 100 - self.rig.balances()[0] + sum(fees)
        return End(state, taken, captured.count("card"))


def a_lost_paid_order_is_resubmitted(story):
    story.lose_the_order()
    story.submit()
    return story.end()


def it_is_resubmitted_after_the_loss_is_closed(story):
    story.lose_the_order()
    assert story.ops.operator.close_loss(who="me")
    story.submit()
    return story.end()


def it_is_resubmitted_with_another_input(story):
    story.lose_the_order()
    story.submit(11)
    return story.end()


def it_is_cancelled(story):
    story.lose_the_order()
    return story.cancel()


def a_lost_order_without_a_card_is_resubmitted(story):
    story.card = ""
    return a_lost_paid_order_is_resubmitted(story)


def it_is_then_retried_as_not_served(story):
    if a_lost_order_without_a_card_is_resubmitted(story).state == PARKED:
        story.retry(served=[])
    return story.end()


def a_lost_declined_order_is_resubmitted_and_paid(story):
    story.card = "bad"
    story.lose_the_order()
    story.card = "card"
    story.submit()
    return story.end()


def a_lost_open_order_is_resubmitted(story):
    story.lose_the_open_order()
    story.submit()
    return story.end()


def a_lost_open_order_is_resubmitted_with_another_input(story):
    story.lose_the_open_order()
    story.submit(11)
    return story.end()


def a_lost_open_order_is_cancelled(story):
    story.lose_the_open_order()
    end = story.cancel()
    for step in story.ops.command("reconcile")["direct_steps"]:
        end = end._replace(state=f"{end.state}, and reconcile lists {step['step']}")
    return end


def a_lost_commit_is_cancelled(story):
    story.lose_the_commit()
    (result,) = story.ops.operator.cancel(["order"], who="me")
    if result.done != "done":
        return story.books(f"refused with {result.code}")
    until(lambda: not story.ops.stored().parked)
    return story.end()


def a_lost_commit_is_retried(story):
    story.lose_the_commit()
    story.retry(served=["charge", "take"] if story.kind == "provider" else ["charge"])
    return story.end()


def a_lost_commit_is_resolved(story):
    story.lose_the_commit()
    story.ops.operator.resolve("order", who="me", reason="served")
    until(lambda: not story.ops.stored().parked)
    return story.end()


def the_database_loses_a_paid_order(story):
    story.submit().applied().answer(WAIT_S)
    story.end()
    story.rig.stop()
    sql(story.rig.urls[0], "DELETE FROM raytx_receipts; UPDATE accounts SET balance = 100")
    return story.books(f"the audit finds {story.ops.violations()}")


PARKED = "parked with E_FAILOVER"
TOO_LATE = "refused with E_TOO_LATE"
# Each story ends as its entry "direct" says, except with the kinds that have an entry of their own.
STORIES = {
    # A provider leaves raytx no proof of a commit, but it recognizes the keys of a repeat with the
    # same input. The operator must find out whether a cancel is right.
    a_lost_paid_order_is_resubmitted: {
        "direct": End(PARKED, 10, 1),
        "provider": End("committed", 10, 1),
    },
    it_is_resubmitted_after_the_loss_is_closed: {
        "direct": End(PARKED, 10, 1),
        "provider": End("committed", 10, 1),
    },
    it_is_resubmitted_with_another_input: {
        "direct": End(PARKED, 10, 1),
        "provider": End("committed", 21, 2),
    },
    it_is_cancelled: {"direct": End(TOO_LATE, 10, 1), "provider": End("E_CANCELLED", 10, 1)},
    a_lost_commit_is_cancelled: {
        "direct": End(TOO_LATE, 10, 1),
        "provider": End("E_CANCELLED", 10, 1),
    },
    a_lost_commit_is_resolved: {
        "direct": End("committed", 10, 1),
        "provider": End("E_CANCELLED", 10, 1),
    },
    a_lost_commit_is_retried: {"direct": End("committed", 10, 1)},
    a_lost_order_without_a_card_is_resubmitted: {
        "direct": End(PARKED, 10, 0),
        # A seal comes last, when raytx knows that the order has called no provider. A direct step
        # comes before such calls, so its order waits for an operator, as in the next story.
        "transact": End("committed", 10, 0),
        "provider": End("committed", 10, 0),
    },
    it_is_then_retried_as_not_served: {"direct": End("committed", 10, 0)},
    a_lost_declined_order_is_resubmitted_and_paid: {"direct": End("committed", 10, 1)},
    a_lost_open_order_is_resubmitted: {"direct": End("committed", 10, 1)},
    # The lost direct step has committed, and only the lost log had the request for its undo. The
    # operator undoes it by hand, much as they release a provider's lost authorization.
    a_lost_open_order_is_resubmitted_with_another_input: {
        "direct": End(PARKED, 10, 0),
        "transact": End("committed", 11, 1),
        "provider": End("committed", 11, 1),
    },
    a_lost_open_order_is_cancelled: {
        "direct": End("E_CANCELLED, and reconcile lists take", 10, 0),
        "transact": End("E_CANCELLED", 0, 0),
        "provider": End("E_CANCELLED", 0, 0),
    },
    the_database_loses_a_paid_order: {
        "direct": End("the audit finds ['atomicity']", 0, 1),
        # The provider's step is not in that database.
        "provider": End("the audit finds []", 10, 1),
    },
}


@pytest.mark.parametrize(("tell", "kind"), [(tell, kind) for tell in STORIES for kind in STEPS])
@pytest.mark.usefixtures("till")
def test_a_story_ends_as_listed(rig, ops, monkeypatch, tell, kind):
    ends = STORIES[tell]
    assert tell(Story(rig, ops, monkeypatch, kind)) == ends.get(kind, ends["direct"])
