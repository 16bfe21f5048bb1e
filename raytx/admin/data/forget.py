"""The operator's side of an erasure: sends it to the log, and waits until it is complete.

A webhook that is sent after an erasure lacks the transaction's results too.
"""

import re
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from typing import Final

import msgspec
from msgspec.structs import replace

from raytx.admin.action_results import ActionResult, ActionStatus, Selected
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError, invalid_input
from raytx.orchestrator.transaction_log.erasures import TRANSACTIONS_MAX
from raytx.orchestrator.transaction_log.queries import (
    LIMIT_MAX,
    TransactionQuery,
    TransactionSummary,
    check_query,
    refuse_empty_filters,
)
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.wire.erasure import ERASED, ErasureProgress, ForgetReply, ForgetRequest, ForgetStatus
from raytx.wire.messages import Parent
from raytx.wire.records import FlowRecords, StoredTransaction, encode

# A callback that receives the stage, the number of transactions done so far, and the total.
Progress = Callable[[str, int, int], None]

POLL_S: Final = 0.05
# Only a few flows are loaded at once, because the records of one flow can take 16 MiB.
_LOADED_AT_ONCE: Final = 32
_REFUSALS: Final = {
    ForgetStatus.OPEN: (
        ErrorCode.STILL_OPEN,
        "it has not ended: wait for it or cancel it, and then forget it",
    ),
    ForgetStatus.UNSETTLED: (
        ErrorCode.STILL_OPEN,
        "a service has not finished its resolved step: repair the service, and then forget it",
    ),
    ForgetStatus.PARENT_OPEN: (
        ErrorCode.STILL_OPEN,
        "it is the subflow of a transaction that has not ended: forget that one once it has",
    ),
    ForgetStatus.UNKNOWN: (ErrorCode.UNKNOWN, "the log has no such transaction"),
    ForgetStatus.DAMAGED: (ErrorCode.STORE_REFUSED, "its records are damaged: run `raytx audit`"),
}


def checked_selection(query: TransactionQuery, reason: str) -> TransactionQuery:
    """Refuse a missing or empty filter, and a reason that would store a searched value."""
    filters = msgspec.structs.asdict(query)
    del filters["limit"], filters["after"]
    if not any(filters.values()):
        raise invalid_input("selection: give labels, a key or another filter", "selection")
    refuse_empty_filters(query)
    query = check_query(replace(query, limit=LIMIT_MAX))
    searched = [*map(str, (query.labels or {}).values()), query.key, query.business_key]
    if any(re.search(rf"(?i)(?<!\w){re.escape(text)}(?!\w)", reason) for text in searched if text):
        raise invalid_input(
            "reason: it is stored, so it must not contain a value that you search for; give a "
            "ticket number instead",
            "reason",
        )
    return query


def all_matches(log: LogReader, query: TransactionQuery) -> Iterator[TransactionSummary]:
    while page := log.find(query):
        yield from page
        query = replace(query, after=page[-1].transaction)


def notes_on_links(log: LogReader, selected: list[str]) -> dict[str, str]:
    """Name the unselected transactions that share an input or an event with each selected one.

    Such a transaction is not erased too, because it may concern another person. The notes also
    name the services' own databases, which an erasure does not reach.
    """
    notes = {}
    known = set(selected)
    for start in range(0, len(selected), _LOADED_AT_ONCE):
        for stored in log.load([], selected[start : start + _LOADED_AT_ONCE]):
            parts = [
                f"it {relation} unselected transactions: {' '.join(others)}"
                for relation, linked in _links_of(stored).items()
                if (others := [txn for txn in sorted(linked - known) if _has_content(log, txn)])
            ]
            if sealed := stored.decided and stored.decided.sealed:
                parts.append(
                    f"its rows in the databases of {', '.join(sealed)} are not erased, and its "
                    "receipts there keep the steps' results until they expire"
                )
            if direct := sorted({step.service for step in stored.direct_steps}):
                parts.append(
                    f"its rows in the databases of {', '.join(direct)} are not erased, and the "
                    "barriers of its direct steps there keep its key and their results until they "
                    "expire"
                )
            if parts:
                notes[stored.begun.transaction] = "; ".join(parts)
    return notes


def result_of(
    match: Selected,
    status: ForgetStatus,
    notes: Mapping[str, str],
    late_at: Mapping[str, Collection[str]],
    *,
    dry_run: bool,
) -> ActionResult:
    """`notes` comes from `notes_on_links`, and `late_at` from `late_services`."""
    if status in _REFUSALS:
        return match.result(ActionStatus.REFUSED, *_REFUSALS[status])
    done = ActionStatus.DONE
    parts = [notes.get(match.transaction, "")]
    if status is ForgetStatus.POSTPONED:
        done = ActionStatus.PENDING
        parts.insert(0, _note_on_late_rollbacks(late_at.get(match.transaction, ())))
    return match.result(
        ActionStatus.DRY_RUN if dry_run else done, "", "; ".join(filter(None, parts))
    )


def _note_on_late_rollbacks(services: Collection[str]) -> str:
    """Explain a postponed erasure. The services are unknown if the transaction has just ended."""
    where = f" at {', '.join(sorted(services))}" if services else ""
    return (
        f"all its content stays until its late rollbacks{where} have run, normally within ten "
        "minutes; it is then erased automatically"
    )


def _links_of(stored: StoredTransaction) -> dict[str, set[str]]:
    flow = stored.flow or FlowRecords()
    origins = [stored.begun.origin, *(event.origin for event in flow.events)]
    return {
        "was started or signalled by": {
            origin.transaction for origin in origins if isinstance(origin, Parent)
        },
        "was run as a subflow by": {call.transaction}
        if (call := stored.begun.called_by)
        else set(),
        "started or signalled": {sent.target for sent in flow.sent},
    }


def _has_content(log: LogReader, transaction: str) -> bool:
    stored = log.stored(transaction)
    return stored is not None and stored.begun.input not in (b"", ERASED)


class Erasure:
    """One erasure. `call` calls a method of the log, or raises `IndefiniteError`.

    The methods raise `IndefiniteError` if nothing has advanced for `timeout_s`.
    """

    def __init__(
        self, call: Callable[[str, bytes], bytes], timeout_s: float, progress: Progress
    ) -> None:
        self._call = call
        self._timeout_s = timeout_s
        self._progress = progress
        self._number = 0

    def store(self, request: ForgetRequest) -> list[ForgetStatus]:
        """Send the transactions in parts. A request without any is sent too, for its compaction."""
        ids = request.transactions
        statuses: list[ForgetStatus] = []
        while not self._number or len(statuses) < len(ids):
            self._progress("erasing the transaction log", len(statuses), len(ids))
            part = replace(
                request, transactions=ids[len(statuses) : len(statuses) + TRANSACTIONS_MAX]
            )
            reply = self._ask("forget", encode(part), ForgetReply)
            if reply.rejection:
                message = f"{reply.rejection}, and run the command again"
                raise DefiniteError(ErrorCode.DATA_DIR, message)
            statuses += reply.statuses
            self._number = reply.number
        return statuses

    def wait(self) -> None:
        advanced_s = time.monotonic()
        while (found := self._ask("erasure", b"", ErasureProgress)).finished < self._number:
            self._progress(found.detail, 0, 0)
            if not found.is_blocked:
                advanced_s = time.monotonic()
            elif time.monotonic() > advanced_s + self._timeout_s:
                raise IndefiniteError(
                    ErrorCode.PENDING,
                    f"the erasure is stored, but waits for {found.detail}. It continues by itself; "
                    "repeat the action to wait for it again",
                )
            # Poll, because one call cannot last as long as a compaction.
            time.sleep(POLL_S)

    def _ask[T](self, method: str, payload: bytes, kind: type[T]) -> T:
        until_s = time.monotonic() + self._timeout_s
        while True:
            try:
                return msgspec.msgpack.decode(self._call(method, payload), type=kind)
            except IndefiniteError:
                if time.monotonic() > until_s:
                    raise
                time.sleep(POLL_S)
