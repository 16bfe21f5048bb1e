"""Checks that the spans of one transaction form one tree, in the JSON of OpenTelemetry's SDK."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

Span = Mapping[str, Any]


def spans_of(files: Iterable[Path]) -> list[Span]:
    """Read files with a JSON object per line; a last line that a kill cut short is left out."""
    found = []
    for file in files:
        *whole, _cut = file.read_text().split("\n")
        found += [json.loads(line) for line in whole]
    return found


def transactions_spans(spans: Iterable[Span], transaction: str) -> list[Span]:
    """Return the spans that carry the transaction's id."""
    return [span for span in spans if span["attributes"].get("raytx.transaction") == transaction]


def identity(span: Span) -> str:
    return str(span["context"]["span_id"]).removeprefix("0x")


def parent(span: Span) -> str:
    return str(span["parent_id"] or "").removeprefix("0x")


def problems(
    spans: Sequence[Span], *, steps: Iterable[str], above: str = "", recovered: bool = False
) -> list[str]:
    """Return the problems with one transaction's span tree, if any.

    Args:
        spans: the spans of the transaction and of its callers.
        steps: the steps that must have a span, each with an attempt of the shard or of its service.
        above: the id of the caller's parent span, or "" if the transaction's span is the root.
        recovered: whether a shard died in between, so that the root must show a recovery.
    """
    by_id, found = _distinct(spans)
    if len({span["context"]["trace_id"] for span in by_id.values()}) != 1:
        found.append("the spans are not of one trace")
    roots = [span for span in by_id.values() if parent(span) == above]
    if len(roots) != 1:
        return [*found, f"{len(roots)} roots"]
    found += [
        f"{span['name']}: its parent {parent(span)} is not there"
        for span in by_id.values()
        if parent(span) != above and parent(span) not in by_id
    ]
    (root,) = roots
    found += [
        f"{span['name']}: does not hang under the root"
        for one, span in by_id.items()
        if not _is_below(one, identity(root), by_id)
    ]
    found += _steps_missing(root, list(by_id.values()), steps)
    told = [event["name"] for event in root["events"]]
    if "decided" not in told:
        found.append("the root does not tell of the decision")
    if recovered is not ("recovered" in told):
        found.append(
            f"the root tells of {told}: a recovery has {'' if recovered else 'not '}happened"
        )
    return found


def _distinct(spans: Sequence[Span]) -> tuple[dict[str, Span], list[str]]:
    """Return the spans by id; a span that a successor rewrote must keep its position."""
    by_id: dict[str, Span] = {}
    found = []
    for span in spans:
        first = by_id.setdefault(identity(span), span)
        if (first["name"], first["parent_id"], first["context"]["trace_id"]) != (
            span["name"],
            span["parent_id"],
            span["context"]["trace_id"],
        ):
            found.append(f"two spans have the id {identity(span)}")
    return by_id, found


def _is_below(one: str, root: str, by_id: Mapping[str, Span]) -> bool:
    seen: set[str] = set()
    while one in by_id and one not in seen:
        if one == root:
            return True
        seen.add(one)
        one = parent(by_id[one])
    return False


def _steps_missing(root: Span, spans: Sequence[Span], steps: Iterable[str]) -> list[str]:
    children = {span["name"]: identity(span) for span in spans if parent(span) == identity(root)}
    found = []
    for step in steps:
        if step not in children:
            found.append(f"step {step} has no span below the root")
        elif not any(parent(span) == children[step] for span in spans):
            found.append(f"step {step} has no attempt")
    begun = min(span["start_time"] for span in spans)
    return [
        *found,
        *(["the root begins after something in it"] if root["start_time"] > begun else []),
    ]
