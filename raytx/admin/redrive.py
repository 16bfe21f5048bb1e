"""The operator's side of a redrive: selects the attempts, and sends them a chunk at a time."""

import time
from collections.abc import Collection, Iterable, Iterator, Sequence
from itertools import islice
from typing import Final, NamedTuple

import msgspec
from msgspec.structs import replace

from raytx.admin.action_results import ActionResult, ActionStatus, Selected
from raytx.admin.data.forget import Progress, all_matches
from raytx.admin.deployed import open_log
from raytx.admin.transactions.listed import redriven_attempts
from raytx.client.client import Client
from raytx.client.handle import Handle
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, invalid_input
from raytx.orchestrator.core.policy.redrive_rules import (
    has_cancel,
    obstacle,
    obstacle_in_bulk,
    successor,
)
from raytx.orchestrator.core.recovery.redrives import ALREADY_REDRIVEN
from raytx.orchestrator.transaction_log.queries import LIMIT_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.place import Place
from raytx.wire.messages import ActKind
from raytx.wire.records import StoredTransaction, TransactionState
from raytx.wire.subflows import PARENT_LABEL

CHUNK: Final = 500
# Only a few flows are loaded at once, because the records of one flow can take 16 MiB.
_LOADED_AT_ONCE: Final = 32
READERS_WARNING: Final = (
    "raytx cannot know who has seen an abort through a lookup, a repeated submit or a webhook. "
    "Such a reader may see the same key commit later."
)
UNDO_HAS_NOTIFIED: Final = (
    "a subflow's undo has run after-commit steps, which may have notified the customer"
)
_NOT_SENT: Final = "it was not sent, because the deployment stopped answering: repeat the redrive"


class RedriveResult(ActionResult, frozen=True):
    """The result of redriving one transaction. `redriven_as` is the id of the new attempt."""

    redriven_as: str = ""


class ResultGroup(NamedTuple):
    """The results that differ only in their ids."""

    size: int
    example: RedriveResult


def grouped(results: Iterable[RedriveResult]) -> list[ResultGroup]:
    """Sum up the results of a redrive, the largest group first."""
    groups: dict[tuple[str, ...], ResultGroup] = {}
    for one in results:
        kind = one.flow, one.done, one.code, one.message
        size, example = groups.get(kind, (0, one))
        groups[kind] = ResultGroup(size + 1, example)
    return sorted(groups.values(), key=lambda group: -group.size)


def refuse_missing_filter(query: TransactionQuery) -> None:
    filters = msgspec.structs.asdict(replace(query, limit=0, after=None))
    if not any(filters.values()):
        raise invalid_input("selection: give a flow, a code or another filter", "selection")


def newest_matches(log: LogReader, query: TransactionQuery) -> list[Selected]:
    """Return all matches that still have their key, oldest first, except subflows' children."""
    matches = all_matches(log, replace(query, limit=LIMIT_MAX))
    found = list[Selected]()
    while page := list(islice(matches, CHUNK)):
        bound = log.bound_to([match.key for match in page])
        found += [
            Selected(match.transaction, match.flow, match.state)
            for match in page
            if bound.get(match.key) == match.transaction and PARENT_LABEL not in match.labels
        ]
    return found[::-1]


def redriven_after(log: LogReader, query: TransactionQuery, act_number: int) -> list[RedriveResult]:
    """Return the matches that a later action has redriven, and that the query no longer selects."""
    matches = all_matches(log, replace(query, state=query.state or "aborted", limit=LIMIT_MAX))
    found = []
    while page := list(islice(matches, CHUNK)):
        attempts = redriven_attempts(log, page)
        for match in page:
            acts = log.acts(match.transaction, limit=-1) if match.transaction in attempts else []
            if successor([stored.act for stored in acts if stored.number > act_number]):
                selected = Selected(match.transaction, match.flow, match.state)
                found.append(_already_redriven(selected, attempts[match.transaction]))
    return found


def uncancelled_aborts(log: LogReader, query: TransactionQuery) -> list[str]:
    """Return the aborted matches that no cancel protects from a redrive."""
    found = []
    for state in ("aborting", "aborted"):
        for match in newest_matches(log, replace(query, state=state)):
            summary = log.lookup(match.transaction)
            acts = log.all_acts(match.transaction)
            if summary and summary.code != ErrorCode.CANCELLED and not has_cancel(acts):
                found.append(match.transaction)
    return found


def other_attempts(log: LogReader, selected: Sequence[Selected]) -> Iterator[str]:
    """Yield the unselected attempts of the selected transactions' keys."""
    known = {match.transaction for match in selected}
    for match in selected:
        for attempt in log.attempts(match.transaction):
            if attempt not in known:
                known.add(attempt)
                yield attempt


class RedriveRun:
    """One redrive, or its dry run. `timeout_s` applies to each chunk."""

    def __init__(
        self,
        client: Client,
        place: Place,
        timeout_s: float,
        *,
        who: str,
        reason: str,
        include: Collection[str],
        dry_run: bool,
        is_filtered: bool,
    ) -> None:
        self._is_filtered = is_filtered
        self._client = client
        self._place = place
        self._timeout_s = timeout_s
        self._who = who
        self._reason = reason
        self._dry_run = dry_run
        self._include = tuple(sorted(set(include)))

    def run(self, selected: Sequence[Selected], progress: Progress) -> list[RedriveResult]:
        results: list[RedriveResult] = []
        stage = "checking" if self._dry_run else "redriving"
        while len(results) < len(selected):
            progress(stage, len(results), len(selected))
            chunk = selected[len(results) : len(results) + CHUNK]
            settled = self._settled_by_log(chunk)
            answers = self._send([match for match in chunk if match.transaction not in settled])
            found = settled | answers | self._with_notices(answers)
            results += [found[match.transaction] for match in chunk]
            if answers and all(one.done is ActionStatus.UNKNOWN for one in answers.values()):
                results += [
                    _refused(match, ErrorCode.UNREACHABLE, _NOT_SENT)
                    for match in selected[len(results) :]
                ]
        progress(stage, len(results), len(selected))
        return results

    def _settled_by_log(self, chunk: Sequence[Selected]) -> dict[str, RedriveResult]:
        """Return the results for which no shard needs to be asked."""
        found = {}
        with open_log(self._place) as log:
            for first in range(0, len(chunk), _LOADED_AT_ONCE):
                part = chunk[first : first + _LOADED_AT_ONCE]
                ids = [match.transaction for match in part]
                stored = {one.begun.transaction: one for one in log.load([], ids)}
                for match in part:
                    if result := self._judge(log, match, stored.get(match.transaction)):
                        found[match.transaction] = result
        return found

    def _with_notices(self, answers: dict[str, RedriveResult]) -> dict[str, RedriveResult]:
        """Say which of the redriven orders an undo has announced as aborted."""
        found = {}
        with open_log(self._place) as log:
            children = log.children([txn for txn, one in answers.items() if not one.message])
            for child in filter(None, map(log.stored, children)):
                call = child.begun.called_by
                end = child.decided and child.decided.flow
                if call and call.is_undo and end and end.performs:
                    parent = call.transaction
                    found[parent] = replace(answers[parent], message=UNDO_HAS_NOTIFIED)
        return found

    def _judge(
        self, log: LogReader, match: Selected, old: StoredTransaction | None
    ) -> RedriveResult | None:
        if old is None:
            return _refused(match, ErrorCode.UNKNOWN, "the log has no such transaction")
        if old.state is TransactionState.ABORTING and not self._dry_run:
            # The shard waits for an end that is imminent.
            return None
        acts = log.all_acts(match.transaction)
        if successor(acts):
            return _already_redriven(match, log.newest(match.transaction))
        problem = obstacle(old, acts, log.times, self._include)
        if not problem and self._is_filtered:
            problem = obstacle_in_bulk(old)
        return _refused(match, ErrorCode.NOT_REDRIVABLE, problem) if problem else None

    def _send(self, chunk: Sequence[Selected]) -> dict[str, RedriveResult]:
        handles: list[Handle] = []
        try:
            handles.extend(map(self._request, chunk))
            until_s = time.monotonic() + self._timeout_s
            answers = {
                match.transaction: self._answer(match, handle, until_s)
                for match, handle in zip(chunk, handles, strict=True)
            }
        finally:
            # After a timeout or an interrupt, the operator may no longer want the action.
            for handle in handles:
                if not handle.done():
                    self._client.abandon(handle)
        # A shard may have refused the repeat of a request whose first copy had taken effect.
        refused = [one for one in chunk if answers[one.transaction].done is ActionStatus.REFUSED]
        return answers | (self._settled_by_log(refused) if refused else {})

    def _request(self, match: Selected) -> Handle:
        return self._client.act(
            ActKind.REDRIVE,
            match.transaction,
            who=self._who,
            reason=self._reason,
            include=self._include,
            dry_run=self._dry_run,
        )

    def _answer(self, match: Selected, handle: Handle, until_s: float) -> RedriveResult:
        try:
            outcome = handle.outcome(max(until_s - time.monotonic(), 0.001))
        except DefiniteError as error:
            return _refused(match, error.code, error.message)
        except IndefiniteError as error:
            return _result(match, ActionStatus.UNKNOWN, error.code, error.message)
        return self._done(match, "" if self._dry_run else outcome.transaction, outcome.message)

    def _done(self, match: Selected, attempt: str, message: str) -> RedriveResult:
        done = ActionStatus.DRY_RUN if self._dry_run else ActionStatus.DONE
        return replace(_result(match, done, code="", message=message), redriven_as=attempt)


def _already_redriven(match: Selected, attempt: str) -> RedriveResult:
    """It counts as done even in a dry run, which must not offer it again."""
    result = _result(match, ActionStatus.DONE, code="", message=ALREADY_REDRIVEN)
    return replace(result, redriven_as=attempt)


def _refused(match: Selected, code: str, message: str) -> RedriveResult:
    return _result(match, ActionStatus.REFUSED, code, message)


def _result(match: Selected, done: ActionStatus, code: str, message: str) -> RedriveResult:
    return RedriveResult(match.transaction, match.flow, match.state, done, str(code), message)
