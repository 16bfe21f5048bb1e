"""Adds the requests of the further runs to the checks of a service.

This module also gives a handler the provider's books of the run that its sample request came from.
A refund names a payment that an earlier flow has made. On empty books, a fake provider would raise
an error or do nothing, and either hides what the handler does.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any, Final

from raytx.actors.runtime.handlers.call import Call
from raytx.actors.runtime.handlers.operation import Operation
from raytx.app_code.user_code import tracebacks_collected
from raytx.errors import OutsideCall
from raytx.testing.budget import checkpoint
from raytx.testing.contract.clean_run import Recorded
from raytx.testing.contract.further_runs import FurtherRuns
from raytx.testing.contract.harness import ContractHarness, Sample, SavedHolds, Setup
from raytx.testing.contract.report import Rule
from raytx.testing.contract.rules import ConflictingRequests, check_pair, check_sample
from raytx.testing.outside import ProviderBooks, provider_books
from raytx.wire.messages import Status

# A started flow's handler may rely on what has come before it, and on running only once for its
# input. So it may raise in a state that the check has made up, but not in the runs of its flow.
_WAIVED: Final = Rule.ANSWERS, Rule.FINISHES


def add_further_samples(recorded: Recorded, runs: FurtherRuns, setup: Setup) -> None:
    """Take over the calls to providers, and check other requests on the state that they need."""
    service: Any = recorded.harness.service
    recorded.in_flow |= service.name in runs.services
    for run, entries in runs.visits:
        further = run.recorded[service.name]
        new = [sample for sample in further.samples if sample not in recorded.samples]
        recorded.accepted |= further.accepted
        if not new or recorded.harness.has_tables:
            continue
        harness = ContractHarness(service, setup, entries[service.name])
        calls = [sample for sample in new if is_provider_call(service, sample)]
        for sample in _with_fake(harness, calls, further):
            recorded.samples[sample] = None
            if sample in further.holds:
                recorded.holds[sample] = further.holds[sample]
        with tracebacks_collected(), suppress(OutsideCall):
            _check(harness, [sample for sample in new if sample not in calls], recorded)


def _with_fake(
    harness: ContractHarness, calls: Sequence[Sample], further: Recorded
) -> Iterator[Sample]:
    """Leave out the calls that go to a real system."""
    for sample in calls:
        try:
            is_accepted(harness, sample, further.holds.get(sample))
        except OutsideCall:
            continue
        yield sample


def _check(harness: ContractHarness, samples: Sequence[Sample], recorded: Recorded) -> None:
    for sample in samples:
        if check_sample(harness, sample).status in (Status.YES, Status.ACK):
            recorded.accepted.add(sample.operation)
        checkpoint()
    for first, other in ConflictingRequests(harness, samples).pairs():
        check_pair(harness, first, other)
        checkpoint()
    verdicts = recorded.harness.verdicts
    verdicts.checks += harness.verdicts.checks
    recorded.harness.lost_changes.update(harness.lost_changes)
    for (rule, operation), finding in harness.verdicts.found.items():
        if rule not in _WAIVED:
            verdicts.found.setdefault((rule, operation), finding)


def is_provider_call(service: Any, sample: Sample) -> bool:
    operation = getattr(service, "bound", {}).get(sample.operation)
    return operation is not None and bool(operation.is_async)


def is_accepted(harness: ContractHarness, sample: Sample, holds: SavedHolds | None) -> bool:
    """Try a request on these books. Whatever goes wrong is no finding."""
    fork = harness.fork()
    fork.earlier_holds = {sample: holds} if holds else {}
    with tracebacks_collected(), fork.verdicts.ignoring():
        return fork.send(sample.first, 1, sample).status in (Status.YES, Status.ACK)


def choose_holds(
    harness: ContractHarness, samples: Iterable[Sample], holds: Mapping[Sample, SavedHolds]
) -> dict[Sample, SavedHolds]:
    """Return the holds on which their samples are accepted, and give the harness the needed ones.

    The holds of a path that the test has rolled back may not suit its after-commit steps.
    """
    usable = {
        sample: holds[sample]
        for sample in samples
        if sample in holds and is_accepted(harness, sample, holds[sample])
    }
    harness.earlier_holds = {
        sample: saved for sample, saved in usable.items() if not is_accepted(harness, sample, None)
    }
    return usable


def with_earlier_holds(service: Any, holds: Mapping[Sample, SavedHolds]) -> Any:
    """Return a copy of a service whose handlers find these holds in any books that are open."""
    if not holds:
        return service
    lent = copy(service)
    vars(lent)["_bound"] = {name: _lending(one, holds) for name, one in service.bound.items()}
    return lent


def _lending(operation: Operation, holds: Mapping[Sample, SavedHolds]) -> Operation:
    known = [
        (operation.read_stored_request(sample.request), saved)
        for sample, saved in holds.items()
        if sample.operation == operation.name
    ]
    if not known:
        return operation
    return replace(
        operation,
        run=partial(_run_with_holds, known, operation.run),
        commit=operation.commit and partial(_run_with_holds, known, operation.commit),
        rollback=operation.rollback and partial(_run_with_holds, known, operation.rollback),
    )


async def _run_with_holds(
    known: Sequence[tuple[Any, SavedHolds]],
    handler: Callable[..., Awaitable[Any]],
    call: Call,
    request: Any,
    *others: Any,
) -> Any:
    """Take the earlier holds out again afterwards, since this step need not settle them."""
    books = provider_books()
    earlier = next((saved.load() for its, saved in known if its == request), ProviderBooks())
    lent = {name: hold for name, hold in earlier.holds.items() if name not in books.holds}
    books.holds.update(lent)
    books.state = earlier.state | books.state
    try:
        return await handler(call, request, *others)
    finally:
        for name in lent:
            books.holds.pop(name, None)
