"""Describes the recent work that was left undone without a caller hearing of it."""

from collections import defaultdict
from collections.abc import Iterator, Sequence

from raytx.admin.number_text import plural
from raytx.orchestrator.telemetry.event_log import iso
from raytx.orchestrator.transaction_log.undone_work import COUNTED_MAX, KEPT_DAYS
from raytx.orchestrator.values.shell_words import shell_word
from raytx.orchestrator.wire.log_messages import SkipCause, Undone
from raytx.orchestrator.wire.statuses import ActorStatus

_RESUBMIT = "submit the work that is still wanted"
_INSPECT = "`raytx show {previous}` says why it took so long"
_CAUSES = {
    SkipCause.UNKNOWN: f"an earlier version of raytx did not record why: {_RESUBMIT}",
    SkipCause.OPERATOR: f"an operator dropped them (`raytx acts`): {_RESUBMIT}",
    SkipCause.NEW_RULE: f"they were overdue when a deploy changed the schedule: {_RESUBMIT}",
    SkipCause.MISSED: f"they were late, so its `missed` policy dropped them: {_RESUBMIT}",
    SkipCause.PAUSED: f"its flow was paused, so its `missed` policy dropped them: {_RESUBMIT}",
    SkipCause.OVERLAP: "the previous tick was still open, so its `overlap` policy dropped them: "
    f"{_INSPECT}",
    SkipCause.QUEUED: "they were queued behind the previous tick, which was still open, until its "
    f"`missed` policy dropped them: {_INSPECT}",
}


def undone_work(statuses: Sequence[ActorStatus]) -> Iterator[tuple[str, str]]:
    """Yield what happened and what to do, for each of the `undone_groups`."""
    for entries in undone_groups(statuses):
        yield _aborted(entries) if entries[0].code else _skipped(entries)


def undone_groups(statuses: Sequence[ActorStatus]) -> list[list[Undone]]:
    """Group the entries by flow and code, or by schedule and cause."""
    groups: defaultdict[tuple[str, str, int], list[Undone]] = defaultdict(list)
    for status in statuses:
        for one in status.undone:
            groups[one.name, one.code, one.cause].append(one)
    return [entries for _, entries in sorted(groups.items())]


def _aborted(entries: Sequence[Undone]) -> tuple[str, str]:
    last = entries[-1]
    count = sum(undone.count for undone in entries)
    what = (
        f"{plural(count, 'started or scheduled transaction')} of {last.name} aborted with "
        f"{last.code} in the last {KEPT_DAYS} days, the latest at {iso(last.at_ms)}"
    )
    options = f"--flow {last.name} --code {shell_word(last.code)}"
    return what, (
        f"nothing retries these: `raytx list {options}` lists them, "
        f"and `raytx show {last.example}` has the latest one's input and cause. Once the cause is "
        f"fixed, `raytx redrive {options}` runs them again"
    )


def _skipped(entries: Sequence[Undone]) -> tuple[str, str]:
    last = entries[-1]
    count = sum(undone.count for undone in entries)
    at_least = "at least " if count >= COUNTED_MAX else ""
    what = (
        f"schedule {last.name} skipped {at_least}{plural(count, 'tick')} in the last {KEPT_DAYS} "
        f"days, including that of {last.example}"
    )
    return what, _CAUSES[SkipCause(last.cause)].format(previous=last.previous)
