"""Checks that a subflow's `do` commits at most once, and its `undo` exactly when it is due.

The tries of either must also keep the limits on calls under new keys together.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Container, Iterator, Mapping
from itertools import chain

from raytx.shared_policy.call_budget import REPLACEMENTS_MAX, UNANSWERED_REPLACEMENTS_MAX
from raytx.wire.records import Decision, StoredTransaction
from raytx.wire.replacements import plain_name

History = Mapping[str, StoredTransaction]


def repeated_dos(history: History) -> Iterator[str]:
    for (parent, step), count in _commits(history, is_undo=False).items():
        if count > 1:
            yield f"the `do` of step {step!r} of {parent} has committed {count} times"


def wrong_undos(
    history: History,
    subflows: Container[str],
    by_hand: Container[tuple[str, str]],
    without_undo: Container[str] = (),
) -> Iterator[str]:
    """Compare each step with its children. An operator has finished the steps in `by_hand`."""
    dos = _commits(history, is_undo=False)
    undos = _commits(history, is_undo=True)
    for txn, parent in history.items():
        stages = parent.flow.stages if parent.flow else ()
        decided = parent.decided
        steps = (step for stage in stages for step in stage.steps if step.service in subflows)
        for step, service in ((one.name, one.service) for one in steps):
            is_kept = decided is not None and step in (decided.commits or ())
            is_done = dos[txn, step] > 0
            count = undos[txn, step]
            is_excused = (txn, step) in by_hand or (decided is not None and decided.is_resolved)
            is_due = is_done and not is_kept and service not in without_undo
            if is_kept and not is_done:
                yield f"{txn} has committed step {step!r}, whose `do` has not committed"
            due = 1 if is_due else 0
            if count > due or (count < due and parent.ended_ms and not is_excused):
                yield (
                    f"the `undo` of step {step!r} of {txn} has committed {count} times "
                    f"instead of {is_due:d}"
                )


def excess_keys(
    history: History, providers: Container[tuple[str, str]], retries: Counter[str]
) -> Iterator[str]:
    """Count each call's keys across the tries. Each of an operator's `retries` allows one more.

    The count is independent of the labels by which the tries pass on their own.
    """
    tries: defaultdict[tuple[str, str, str], list[StoredTransaction]] = defaultdict(list)
    for stored in history.values():
        if (call := stored.begun.called_by) and stored.flow:
            tries[call.transaction, call.step, call.role].append(stored)
    for (parent, step, role), children in tries.items():
        calls = [call for child in children for call in _calls_of(child, providers)]
        allowed = 1 + retries[parent] + sum(retries[one.begun.transaction] for one in children)
        answered = Counter(name for name, is_answered in calls if is_answered)
        # A single try is an ordinary order, whose limits apply to each of its parts.
        if len(children) <= 1:
            continue
        for name, count in Counter(name for name, _ in calls).items():
            if (
                answered[name] > REPLACEMENTS_MAX + allowed
                or count > UNANSWERED_REPLACEMENTS_MAX + allowed
            ):
                who = f"the `{role}` of step {step!r} of {parent}"
                yield f"{who} has called {name!r} under {count} keys"


def _calls_of(
    child: StoredTransaction, providers: Container[tuple[str, str]]
) -> Iterator[tuple[str, bool]]:
    """Yield the name of each logged call to a provider, and whether that has answered it."""
    stages = child.flow.stages if child.flow else []
    end = child.decided and child.decided.flow
    answers = chain(*(stage.answers for stage in stages), end.answers if end else ())
    answered = {answer.step for answer in answers if not answer.code.startswith("E_")}
    for step in (step for stage in stages for step in stage.steps):
        if (step.service, step.operation) in providers:
            yield plain_name(step.name), step.name in answered


def _commits(history: History, *, is_undo: bool) -> Counter[tuple[str, str]]:
    """Count the tries that have committed, or whose work an operator has done instead."""
    found = Counter[tuple[str, str]]()
    for stored in history.values():
        call = stored.begun.called_by
        decided = stored.decided
        if call and decided and call.is_undo is is_undo:
            is_done = decided.decision is Decision.COMMIT or decided.is_resolved
            found[call.transaction, call.step] += 1 if is_done else 0
    return found
