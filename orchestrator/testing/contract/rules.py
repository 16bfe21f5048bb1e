"""The rules of the contract.

Each rule is checked by the shortest exchange that can break it. Random cases then run several
transactions at once, with duplicate messages, batches and restarts.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from itertools import product
from typing import Any, Final

from pydantic import BaseModel

from raytx.orchestrator.core.messages import Kind, Reply, Status
from raytx.orchestrator.core.saga import decode_plain, encode_plain
from raytx.orchestrator.errors import DefiniteError, ErrorCode
from raytx.orchestrator.testing.contract.harness import (
    ContractHarness,
    Message,
    Sample,
    number_of,
    refused_request,
    same_answer,
)
from raytx.orchestrator.testing.contract.report import Rule, Verdicts, differences, differing

PREPARE, COMMIT, ROLLBACK, PERFORM = Kind.PREPARE, Kind.COMMIT, Kind.ROLLBACK, Kind.PERFORM
REPEATS = 3
_A, _B = 1, 2

# After each of these, A is rolled back; then the state must be that of B alone.
_ORDERS: Final = (
    ((PREPARE, _A), (PREPARE, _B)),
    ((PREPARE, _B), (PREPARE, _A)),
    ((PREPARE, _A), (PREPARE, _B), (COMMIT, _B)),
    ((PREPARE, _B), (PREPARE, _A), (COMMIT, _B)),
    ((PREPARE, _B), (COMMIT, _B), (PREPARE, _A)),
)

# Requests for one query
REQUESTS_MAX = 4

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


def first_answer(harness: ContractHarness, sample: Sample) -> Reply:
    """Send a sample request in the initial state; it must be answered, not fail."""
    reply = harness.fork().send(PREPARE if sample.prepares else PERFORM, _A, sample)
    expect_answer(harness, sample, reply)
    return reply


def expect_answer(harness: ContractHarness, sample: Sample, reply: Reply) -> None:
    instead = "Refused" if harness.locks else "Refused or NotYet"
    harness.expect(
        Rule.ANSWERS,
        reply.status is not Status.ERROR,
        sample,
        f"it raised {reply.message}: return {instead} instead, since an exception is "
        "retried until the deadline",
    )
    harness.expect(
        Rule.ANSWERS,
        not refused_request(reply),
        sample,
        f"the sample request is invalid: {reply.message}",
    )


def restores(harness: ContractHarness, sample: Sample) -> None:
    """Prepare and roll back, at once and with a restart in between."""
    for restart in (False, True):
        fork = harness.fork()
        before = fork.state()
        if fork.send(PREPARE, _A, sample).status is not Status.YES:
            return
        if restart:
            fork.reopen()
        fork.send(ROLLBACK, _A, sample)
        left = differences(before, fork.state())
        problem = "after the rollback, the state is not that before the prepare"
        fork.expect(Rule.RESTORES, not left, sample, problem, difference=left)


def own_share(harness: ContractHarness, sample: Sample, other: Sample) -> None:
    """Roll the sample back while another transaction is prepared or committed."""
    if harness.broke(Rule.RESTORES, sample):
        return
    alone = harness.fork()
    vote = alone.send(PREPARE, _B, other)
    if vote.status is not Status.YES:
        return
    prepared = alone.state()
    alone.send(COMMIT, _B, other)
    for order in _ORDERS:
        _around(
            harness.fork(),
            order,
            (sample, other),
            vote,
            alone.state() if (COMMIT, _B) in order else prepared,
        )


def finishes(harness: ContractHarness, sample: Sample, other: Sample) -> None:
    """Commit the sample after another transaction has ended and the service was restarted."""
    for end in (COMMIT, ROLLBACK):
        fork = harness.fork()
        if (
            fork.send(PREPARE, _A, sample).status is Status.YES
            and fork.send(PREPARE, _B, other).status is Status.YES
        ):
            fork.send(end, _B, other)
            fork.reopen()
            # The harness checks that it does not fail.
            fork.send(COMMIT, _A, sample)


def _around(
    fork: ContractHarness,
    order: Sequence[tuple[Kind, int]],
    samples: tuple[Sample, Sample],
    vote: Reply,
    expected: dict[str, bytes],
) -> None:
    for kind, number in order:
        reply = fork.send(kind, number, samples[number - 1])
        if kind is PREPARE and (
            reply.status is not Status.YES or (number == _B and not same_answer(reply, vote))
        ):
            # One held what the other needed: there is nothing to compare.
            return
    fork.send(ROLLBACK, _A, samples[0])
    left = differences(expected, fork.state())
    problem = (
        "after its rollback, the state is not that after "
        f"{samples[1].operation} of the other transaction alone"
    )
    fork.expect(Rule.OWN_SHARE, not left, samples[0], problem, difference=left)


def idempotent(harness: ContractHarness, sample: Sample) -> None:
    """Repeat each message: at once, in one batch, and after a restart."""
    for ends in [(PREPARE, COMMIT), (PREPARE, ROLLBACK)] if sample.prepares else [(PERFORM,)]:
        fork = harness.fork()
        for kind in ends:
            first = fork.send(kind, _A, sample)
            if first.status not in (Status.YES, Status.NO, Status.ACK):
                return
            _repeat(fork, kind, sample, first)
            if first.status is Status.NO:
                break
        _together(harness, ends, sample, fork)


def _repeat(fork: ContractHarness, kind: Kind, sample: Sample, first: Reply) -> None:
    before = fork.state()
    repeated = [fork.send(kind, _A, sample), *fork.send_all([Message(kind, _A, sample)] * REPEATS)]
    fork.reopen()
    repeated.append(fork.send(kind, _A, sample))
    left = differences(before, fork.state())
    name = kind.name.lower()
    fork.expect(
        Rule.IDEMPOTENT, not left, sample, f"a repeated {name} changed something", difference=left
    )
    other = next((reply for reply in repeated if not same_answer(reply, first)), None)
    fork.expect(
        Rule.IDEMPOTENT,
        other is None,
        sample,
        f"a repeated {name} was answered {other!r}, first {first!r}",
    )


def _together(
    harness: ContractHarness, kinds: Sequence[Kind], sample: Sample, one_by_one: ContractHarness
) -> None:
    """Send the same messages as duplicates that arrive at the same time."""
    fork = harness.fork()
    for kind in kinds:
        replies = fork.send_all([Message(kind, _A, sample)] * REPEATS)
        alike = len(replies) == REPEATS and all(same_answer(reply, replies[0]) for reply in replies)
        problem = f"{REPEATS} duplicates at the same time were answered {replies!r}"
        fork.expect(Rule.IDEMPOTENT, alike, sample, problem)
        if not replies or replies[0].status is Status.NO:
            break
    left = differences(one_by_one.state(), fork.state())
    fork.expect(
        Rule.IDEMPOTENT,
        not left,
        sample,
        "duplicates at the same time gave another state than single messages",
        difference=left,
    )


def empty(harness: ContractHarness, sample: Sample) -> None:
    """Roll back a step that was never prepared, then send its prepare."""
    fork = harness.fork()
    before = fork.state()
    replies = [
        fork.send(ROLLBACK, _A, sample),
        fork.send(PREPARE, _A, sample),
        fork.send(ROLLBACK, _A, sample),
    ]
    _expect_no_change(
        fork,
        sample,
        before,
        replies,
        [Status.ACK, Status.NO, Status.ACK],
        "a rollback without a prepare",
    )


def rolled_back_refusal(harness: ContractHarness, sample: Sample) -> None:
    """Roll back a refused step, then send its prepare again."""
    fork = harness.fork()
    before = fork.state()
    if fork.send(PREPARE, _A, sample).status is Status.NO:
        replies = [fork.send(ROLLBACK, _A, sample), fork.send(PREPARE, _A, sample)]
        _expect_no_change(
            fork, sample, before, replies, [Status.ACK, Status.NO], "the rollback of a refused step"
        )


def _expect_no_change(  # noqa: PLR0917
    fork: ContractHarness,
    sample: Sample,
    before: dict[str, bytes],
    replies: Sequence[Reply],
    expected: Sequence[Status],
    what: str,
) -> None:
    answers = [reply.status for reply in replies]
    names = ", ".join(status.name for status in answers)
    fork.expect(
        Rule.EMPTY, answers == expected, sample, f"{what}, and what followed, were answered {names}"
    )
    left = differences(before, fork.state())
    fork.expect(Rule.EMPTY, not left, sample, f"{what} changed something", difference=left)


def replays(harness: ContractHarness, sample: Sample) -> None:
    """Send the same messages to two processes with the same state."""
    for ends in [(PREPARE, COMMIT), (PREPARE, ROLLBACK)] if sample.prepares else [(PERFORM,)]:
        one, first = harness.fork(), []
        for kind in ends:
            reply = one.send(kind, _A, sample)
            first.append((reply, one.state()))
            if reply.status not in (Status.YES, Status.ACK):
                break
        two = harness.fork()
        for kind, (reply, state) in zip(ends, first, strict=False):
            again, name = two.send(kind, _A, sample), kind.name.lower()
            two.expect(
                Rule.REPLAYS,
                same_answer(reply, again),
                sample,
                f"the same {name} was answered {_describe(reply)}, "
                f"and by another process {_describe(again)}",
            )
            left = differences(state, two.state())
            problem = f"the same {name} wrote something else in another process"
            two.expect(Rule.REPLAYS, not left, sample, problem, difference=left)


def late_answer(harness: ContractHarness, sample: Sample) -> None:
    """Roll back while the asynchronous part runs, then let it answer."""
    fork = harness.fork()
    before = fork.state()
    replies = fork.post([Message(PREPARE, _A, sample)])
    waiting = fork.waits
    if not waiting:
        return
    replies += fork.post([Message(ROLLBACK, _A, sample)])
    replies += fork.answer_late(waiting)
    if any(reply.status is Status.NOT_YET for reply in replies):
        # The call outside has no result yet, so the rollback would be repeated.
        return
    left = differences(before, fork.state())
    fork.expect(
        Rule.LATE_ANSWER,
        not left,
        sample,
        "an answer after the rollback changed something",
        difference=left,
    )
    answers = sorted((reply.kind.name, reply.status.name) for reply in replies)
    expected = [("PREPARE", "NO"), ("ROLLBACK", "ACK")]
    fork.expect(
        Rule.LATE_ANSWER, answers == expected, sample, f"expected {expected}, answered {answers}"
    )


def replays_after(harness: ContractHarness, sample: Sample, other: Sample) -> None:
    """Run a locking step, twice, on the state that another transaction has committed."""
    runs = []
    for _ in range(2):
        fork = harness.fork()
        if fork.send(PREPARE, _B, other).status is not Status.YES:
            return
        fork.send(COMMIT, _B, other)
        reply = fork.send(PREPARE, _A, sample)
        expect_answer(fork, sample, reply)
        if reply.status is Status.YES:
            fork.send(COMMIT, _A, sample)
        runs.append((reply, fork.state()))
    (first, state), (again, other_state) = runs
    left = differences(state, other_state)
    problem = f"the same step was answered {_describe(first)}, and then {_describe(again)}"
    holds = same_answer(first, again) and not left
    fork.expect(Rule.REPLAYS, holds, sample, problem, difference=left)


def _describe(reply: Reply) -> str:
    return f"{reply.status.name} {reply.code} {reply.result!r}"


SINGLE: Final[tuple[Callable[[ContractHarness, Sample], None], ...]] = (idempotent, replays)
SINGLE_PREPARED: Final[tuple[Callable[[ContractHarness, Sample], None], ...]] = (
    restores,
    empty,
    rolled_back_refusal,
    late_answer,
)
PAIRED: Final[tuple[Callable[[ContractHarness, Sample, Sample], None], ...]] = (own_share, finishes)


def sample_queries(model: type[BaseModel], samples: Sequence[Sample]) -> list[bytes]:
    """Build encoded query requests from sample fields of the same names; none if one is missing."""
    found: dict[str, list[Any]] = {name: [] for name in model.model_fields}
    for sample in samples:
        for name, value in _fields(decode_plain(sample.request)):
            values = found.get(name)
            if values is not None and len(values) < REQUESTS_MAX and value not in values:
                values.append(value)
    if any(field.is_required() and not found[name] for name, field in model.model_fields.items()):
        return []
    return [
        encode_plain(
            {name: values[number % len(values)] for name, values in found.items() if values}
        )
        for number in range(max([1, *map(len, found.values())]))
    ]


def check_query(
    harness: ContractHarness, name: str, requests: Sequence[bytes], samples: Sequence[Sample]
) -> None:
    """Ask a query in the initial state, and while each operation is prepared and after it."""
    for fork in _situations(harness, samples) if requests else ():
        for request in requests:
            _check_answers(
                fork, name, request, fork.query(name, request), fork.query(name, request)
            )


def _situations(harness: ContractHarness, samples: Sequence[Sample]) -> Iterator[ContractHarness]:
    yield harness.fork()
    for sample in {sample.operation: sample for sample in reversed(samples)}.values():
        fork = harness.fork()
        fork.send(Kind.PREPARE if sample.prepares else Kind.PERFORM, 1, sample)
        fork.reopen()
        yield fork
        if sample.prepares:
            fork.send(Kind.COMMIT, 1, sample)
            yield fork


def _check_answers(
    fork: ContractHarness,
    name: str,
    request: bytes,
    first: bytes | DefiniteError,
    again: bytes | DefiniteError,
) -> None:
    sample = Sample(f"query_{name}", False, request)
    failed = isinstance(first, DefiniteError) and first.code == ErrorCode.SERVICE_ERROR
    fork.expect(Rule.QUERIES, not failed, sample, f"it raised: {_shown(first)}")
    fork.expect(
        Rule.QUERIES,
        _shown(first) == _shown(again),
        sample,
        f"it answered {_shown(first)}, then {_shown(again)}, and nothing had changed",
    )


def _shown(answer: bytes | DefiniteError) -> str:
    return str(answer) if isinstance(answer, DefiniteError) else repr(decode_plain(answer))


def _fields(value: Any) -> Iterator[tuple[str, Any]]:
    """Every field in plain data, at any depth."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield str(name), item
            yield from _fields(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _fields(item)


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
    """Finds sample requests that write the same keys, so that they are tested together."""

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
