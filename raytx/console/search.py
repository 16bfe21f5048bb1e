"""Finds the transactions for the text in the search box."""

from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from raytx.orchestrator.errors import DefiniteError
from raytx.orchestrator.limits import is_encodable
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.orchestrator.values.labels import checked_labels
from raytx.orchestrator.wire.ids import is_id

MATCHES_MAX = 50


class Matches(NamedTuple):
    """The newest matches, and the name and value of each list filter that has older ones."""

    transactions: list[str]
    more: list[tuple[str, str]]


def matches(log: LogReader, text: str) -> Matches:
    """An exact id or idempotency key wins. The start of an id counts only if nothing else does."""
    if not is_encodable(text):
        return Matches([], [])
    if exact := (is_id(text.lower()) and log.stored(text.lower())) or log.by_key(text):
        return Matches([exact.begun.transaction], [])
    pages = {name: log.find(query) for name, query in _queries(log, text)}
    attempts = {one.transaction for page in pages.values() for one in page}
    # An order that was redriven is shown once, with its present outcome.
    found = sorted(set(map(log.newest, attempts)), reverse=True)
    more = [name for name, page in pages.items() if page and len(attempts) > MATCHES_MAX]
    return Matches(found[:MATCHES_MAX] or log.named(text), more)


def _queries(log: LogReader, text: str) -> Iterator[tuple[tuple[str, str], TransactionQuery]]:
    yield ("key", text), TransactionQuery(key=text, limit=MATCHES_MAX + 1)
    for name in log.label_names():
        for value in dict.fromkeys((text, text.removeprefix(f"{name}="))):
            # A text that is no valid label may still be a key.
            with suppress(DefiniteError):
                labels = dict(checked_labels({name: value}, is_search=True))
                query = TransactionQuery(labels=labels, limit=MATCHES_MAX + 1)
                yield ("label", f"{name}={value}"), query
