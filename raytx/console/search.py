"""The search box, which finds every transaction that a text can mean."""

from collections.abc import Iterator
from contextlib import suppress
from typing import Final, NamedTuple

from starlette.requests import Request
from starlette.responses import RedirectResponse, Response

from raytx.admin.deployed import open_log
from raytx.admin.transactions.folding import order_of
from raytx.console.pages import Site
from raytx.console.queries import TEXT_LENGTH_MAX
from raytx.errors import DefiniteError
from raytx.limits import is_encodable
from raytx.orchestrator.transaction_log.queries import NAMED_MAX, TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.values.labels import checked_labels
from raytx.wire.batches import batch_key
from raytx.wire.ids import is_id
from raytx.wire.subflows import PARENT_LABEL

MATCHES_MAX: Final = 50


class Matches(NamedTuple):
    """The newest matches of a text.

    Attributes:
        exact: the transaction that has the text as its id or key, which comes first; or "".
        filters: the name and value of each filter of the list that may have older matches.
        is_cut: whether further transactions are known to match.
    """

    transactions: list[str]
    exact: str
    filters: list[tuple[str, str]]
    is_cut: bool


NO_MATCHES: Final = Matches([], "", [], is_cut=False)


def search_page(site: Site, request: Request) -> Response:
    text = request.query_params.get("text", "").strip()
    if not text:
        return RedirectResponse("/transactions", 303)
    with open_log(site.queries.place) as log:
        found = matches(log, text)
        # An expired key must not lead straight to another transaction with that business key.
        is_spent = bool(found.transactions) and not found.exact and log.spent(text) is not None
    summaries = site.queries.summaries(found.transactions)
    listed = [one for one in summaries.values() if order_of(one) not in summaries]
    if len(listed) == 1 and not (found.filters or found.is_cut or is_spent):
        return RedirectResponse(f"/transactions/{listed[0].transaction}", 303)
    return site.render(
        request,
        "search.html",
        200 if listed else 404,
        text=text[:TEXT_LENGTH_MAX],
        found=listed,
        matches=found,
        is_spent=is_spent,
        values=site.queries.values(listed),
        redriven=site.queries.redriven(listed),
        children=site.queries.children(listed),
    )


def matches(log: LogReader, text: str) -> Matches:
    """Search ids, keys and labels. The start of an id counts only if nothing else matches."""
    if len(text) > TEXT_LENGTH_MAX or not is_encodable(text):
        return NO_MATCHES
    exact = _exact_match(log, text)
    pages = {name: log.find(query) for name, query in _queries(log, text, has_exact=bool(exact))}
    attempts = {one.transaction for page in pages.values() for one in page}
    # An order that was redriven is shown once, with its present outcome.
    found = sorted(set(map(log.newest, attempts)) - {exact}, reverse=True)
    if exact:
        found.insert(0, exact)
    if not found:
        found = log.named(text)
        return Matches(found[:NAMED_MAX], "", [], is_cut=len(found) > NAMED_MAX)
    is_cut = len(found) > MATCHES_MAX
    may_be_cut = is_cut or len(attempts) > MATCHES_MAX
    filters = [name for name, page in pages.items() if page and may_be_cut]
    return Matches(found[:MATCHES_MAX], exact, filters, is_cut)


def _exact_match(log: LogReader, text: str) -> str:
    by_id = log.stored(text.lower()) if is_id(text.lower()) else None
    # The key of a batch has no transaction until `then` starts.
    found = by_id or log.by_key(text) or log.by_key(batch_key(text))
    return found.begun.transaction if found else ""


def _queries(
    log: LogReader, text: str, *, has_exact: bool
) -> Iterator[tuple[tuple[str, str], TransactionQuery]]:
    yield ("key", text), TransactionQuery(key=text, limit=MATCHES_MAX + 1)
    for name in log.label_names():
        if has_exact and name == PARENT_LABEL:
            # An order's own page lists its subflows.
            continue
        for value in dict.fromkeys((text, text.removeprefix(f"{name}="))):
            # A text that is no valid label may still be a key.
            with suppress(DefiniteError):
                labels = dict(checked_labels({name: value}, is_search=True))
                query = TransactionQuery(labels=labels, limit=MATCHES_MAX + 1)
                yield ("label", f"{name}={value}"), query
