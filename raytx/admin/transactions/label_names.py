"""Detects a misspelt label name, which would otherwise look like a search without matches.

A flow does not declare its label names. They are known from its `example`, and from the log, which
remembers every name that it has stored.
"""

from collections.abc import Callable
from contextlib import suppress

from raytx.application.app import App
from raytx.definitions.definition import Definition
from raytx.deploy.connection.app_outline import AppOutline
from raytx.orchestrator.transaction_log.names import did_you_mean, listed
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader


def unknown_label(
    query: TransactionQuery, log: LogReader, app: Callable[[], App | None], *, is_hint: bool = False
) -> str:
    """Describe the first label name that is almost certainly wrong, or return "".

    A flow without an example may use a name that was never stored, so such a name is wrong only if
    it resembles a known one. With `is_hint`, it is described in any case. `app` is called only for
    a name that the log lacks, and returns None if it cannot be imported.
    """
    stored = log.label_names() if query.labels else []
    missing = [name for name in query.labels or () if name not in stored]
    if not missing:
        return ""
    found = app()
    if found is None or isinstance(found, AppOutline):
        # A log without labels has nothing that another spelling would find.
        known = set(stored)
        is_complete = bool(stored)
    else:
        shown = [_names_of_example(flow) for flow in found.flows if flow.labels is not None]
        known = set(stored).union(*shown)
        is_complete = is_hint or all(shown)
    for name in missing:
        if name not in known and ((hint := did_you_mean(name, known)) or is_complete):
            problem = f"no stored transaction or example has a label named {name!r}"
            return problem + (hint or listed(stored))
    return ""


def _names_of_example(flow: Definition) -> list[str]:
    assert flow.labels is not None
    # A missing or broken example must not prevent an erasure.
    with suppress(Exception):
        return list(flow.labels(flow.sample(0)))
    return []
