"""Random cases: several transactions at once, with repeated and batched messages, and restarts."""

from __future__ import annotations

import random
from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import Final

from raytx.orchestrator.core.messages import Kind, Reply, Status
from raytx.orchestrator.testing.contract.harness import (
    ContractHarness,
    Message,
    Sample,
    number_of,
    same_answer,
)
from raytx.orchestrator.testing.contract.report import Rule, Verdicts, differences, differing

TRANSACTIONS = (2, 4)
TURNS = (8, 16)
BATCH_MAX = 4
# Probability of a restart after each batch.
RESTART_SHARE = 0.15
# A handler's name, and the transaction it ran for.
_Ran = tuple[str, int]
_ENDS: Final = (Kind.COMMIT, Kind.ROLLBACK, Kind.ROLLBACK, None)
_KINDS: Final = {
    "prepare": Kind.PREPARE,
    "commit": Kind.COMMIT,
    "rollback": Kind.ROLLBACK,
    "perform": Kind.PERFORM,
}

# For each two operations, so many pairs of different requests, and so many of equal ones.
PAIRS_MAX = 6
# Share of a random case's transactions that conflict with its first one.
CONFLICTING_SHARE = 0.6


class _Plan:
    """The plan for one transaction: which messages may come next, and how it ends."""

    def __init__(self, number: int, sample: Sample, end: Kind | None) -> None:
        self.number, self.sample, self.end = number, sample, end
        self.vote: Reply | None = None

    def next(self, rng: random.Random) -> Message:
        """Return one of the messages that may come now; earlier ones may be repeated."""
        return Message(rng.choice(self._allowed()), self.number, self.sample)

    def last(self) -> Message | None:
        """Return the message that ends it; None where it stays open."""
        if self.end is None or (self.end is Kind.COMMIT and not self.yes):
            return None
        return Message(self.end, self.number, self.sample)

    @property
    def yes(self) -> bool:
        """Whether it may be committed."""
        return self.vote is not None and self.vote.status is Status.YES

    def note(self, reply: Reply) -> None:
        """Note a reply; the first definite vote counts."""
        if (
            reply.kind is Kind.PREPARE
            and self.vote is None
            and reply.status in (Status.YES, Status.NO)
        ):
            self.vote = reply

    def _allowed(self) -> list[Kind]:
        if not self.sample.prepares:
            return [Kind.PERFORM]
        if self.end is Kind.ROLLBACK:
            # A rollback may overtake its prepare.
            return [Kind.PREPARE, Kind.PREPARE, Kind.ROLLBACK]
        return (
            [Kind.PREPARE, Kind.COMMIT] if self.yes and self.end is Kind.COMMIT else [Kind.PREPARE]
        )


def run_random_case(
    harness: ContractHarness, conflicting: ConflictingRequests, verdicts: Verdicts, case: int
) -> None:
    """Run one random case and check its result.

    It must be the same as with each message once, and nothing of a rolled back transaction may
    remain.
    """
    rng = random.Random(f"{verdicts.seed}/{case}")
    verdicts.case = case
    plans = {
        number: _Plan(number, sample, rng.choice(_ENDS) if sample.prepares else Kind.PERFORM)
        for number, sample in enumerate(conflicting.drawn(rng, rng.randint(*TRANSACTIONS)), 1)
    }
    fork = harness.fork()
    _send_randomly(fork, plans, rng)
    ran = [(call.part, number_of(call.transaction)) for call, _ in fork.calls]
    _check_repeats(fork, harness, ran, plans)
    _check_rollbacks(harness, ran, plans)
    verdicts.case = None


def _send_randomly(fork: ContractHarness, plans: Mapping[int, _Plan], rng: random.Random) -> None:
    for _ in range(rng.randint(*TURNS)):
        batch = [
            rng.choice(list(plans.values())).next(rng) for _ in range(rng.randint(1, BATCH_MAX))
        ]
        _note_replies(fork, plans, fork.send_all(batch))
        if rng.random() < RESTART_SHARE:
            fork.reopen()
    _note_replies(
        fork,
        plans,
        fork.send_all([message for plan in plans.values() if (message := plan.last()) is not None]),
    )


def _note_replies(
    fork: ContractHarness, plans: Mapping[int, _Plan], replies: Sequence[Reply]
) -> None:
    for reply in replies:
        plan = plans[number_of(reply.transaction)]
        plan.note(reply)
        fork.check_end(plan.sample, reply)


def _check_repeats(
    fork: ContractHarness, harness: ContractHarness, ran: Sequence[_Ran], plans: Mapping[int, _Plan]
) -> None:
    """Check that handlers ran once, and that single messages in their order give the same state."""
    sample = next(iter(plans.values())).sample
    finished = [key for key in ran if key[0] != "prepare"]
    twice = sorted({key for key in finished if finished.count(key) > 1})
    fork.expect(Rule.RETRIES, not twice, sample, f"handlers ran twice for one transaction: {twice}")
    once = harness.fork()
    _replay(once, ran, plans)
    left = differences(once.state(), fork.state())
    problem = "repeated messages, batches and restarts give another state than each message once"
    fork.expect(Rule.RETRIES, not left, sample, problem, difference=left)


def _check_rollbacks(
    harness: ContractHarness, ran: Sequence[_Ran], plans: Mapping[int, _Plan]
) -> None:
    """Check that rolled back transactions left nothing; report the fewest that break the rule.

    Not checked where their presence has changed the vote of another transaction.
    """
    gone = {number for part, number in ran if part == "rollback"}
    if not gone or any(harness.broke(Rule.RESTORES, plans[number].sample) for number in gone):
        return
    trace, left = _compare(harness, ran, plans, gone)
    for number in plans if left else ():
        fewer = [key for key in ran if key[1] != number]
        if not any(part == "rollback" for part, _ in fewer):
            continue
        shorter, still = _compare(harness, fewer, plans, gone)
        if still:
            ran, trace, left = fewer, shorter, still
    wrong = next(number for part, number in ran if part == "rollback")
    problem = "after the rollbacks, the state is not that of the remaining transactions alone"
    trace.expect(Rule.OWN_SHARE, not left, plans[wrong].sample, problem, difference=left)


def _compare(
    harness: ContractHarness, ran: Sequence[_Ran], plans: Mapping[int, _Plan], gone: Collection[int]
) -> tuple[ContractHarness, list[str]]:
    """Return the differences between all transactions and only those that were not rolled back."""
    every, rest = harness.fork(), harness.fork()
    votes = _replay(every, ran, plans)
    others = _replay(rest, [key for key in ran if key[1] not in gone], plans)
    for number, vote in others.items():
        if number not in votes or not same_answer(vote, votes[number]):
            # What was held for the others has changed this vote: there is nothing to compare.
            return every, []
    return every, differences(rest.state(), every.state())


def _replay(
    harness: ContractHarness, ran: Sequence[_Ran], plans: Mapping[int, _Plan]
) -> dict[int, Reply]:
    votes: dict[int, Reply] = {}
    for part, number in ran:
        reply = harness.send(_KINDS[part], number, plans[number].sample)
        if part == "prepare" and reply.status in (Status.YES, Status.NO):
            votes[number] = reply
    return votes


class ConflictingRequests:
    """Sample requests by the keys that their transactions write.

    Args:
        harness: the service in its initial state.
        samples: the requests.
    """

    def __init__(self, harness: ContractHarness, samples: Sequence[Sample]) -> None:
        self._samples = list(samples)
        self._keys = {sample: _written(harness.fork(), sample) for sample in samples}

    def pairs(self) -> list[tuple[Sample, Sample]]:
        """Return pairs for every two operations that prepare: conflicting ones, or else any."""
        operations = sorted({sample.operation for sample in self._samples if sample.prepares})
        return [
            pair for one, other in product(operations, repeat=2) for pair in self._pairs(one, other)
        ]

    def drawn(self, rng: random.Random, count: int) -> list[Sample]:
        """Return random samples for one case, many of which conflict with the first."""
        first = rng.choice(self._samples)
        near = [sample for sample in self._samples if self._meet(first, sample)] or self._samples
        return [
            first,
            *(
                rng.choice(near if rng.random() < CONFLICTING_SHARE else self._samples)
                for _ in range(count - 1)
            ),
        ]

    def _pairs(self, operation: str, other: str) -> list[tuple[Sample, Sample]]:
        every = list(product(self._of(operation), self._of(other)))
        meeting = [pair for pair in every if self._meet(*pair)]
        apart = [pair for pair in meeting if pair[0] != pair[1]]
        alike = [pair for pair in meeting if pair[0] == pair[1]]
        return [*apart[:PAIRS_MAX], *alike[:PAIRS_MAX]] or every[:1]

    def _of(self, operation: str) -> Iterator[Sample]:
        return (
            sample
            for sample in self._samples
            if sample.operation == operation and self._keys[sample]
        )

    def _meet(self, one: Sample, other: Sample) -> bool:
        return not self._keys[one].isdisjoint(self._keys[other])


def _written(fork: ContractHarness, sample: Sample) -> frozenset[str]:
    before = fork.state()
    first = fork.send(Kind.PREPARE if sample.prepares else Kind.PERFORM, 1, sample)
    written = set(differing(before, fork.state()))
    if first.status is Status.YES:
        fork.send(Kind.COMMIT, 1, sample)
        written.update(differing(before, fork.state()))
    return frozenset(written)
