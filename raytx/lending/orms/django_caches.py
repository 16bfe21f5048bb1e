"""Shows django-cacheops that a loan is one transaction, which ends with the flow."""

import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial

from ..loan import Loan


@contextmanager
def without_query_cache(loan: Loan, alias: str) -> Iterator[None]:
    """Bypass the cache, and postpone its invalidations until the flow's commit."""
    if (module := sys.modules.get("cacheops.transaction")) is None:
        yield
        return
    # The thread's open transactions. The commit of the outermost one invalidates the cache.
    levels = module.transaction_states[alias]
    depth = len(levels)
    levels.begin()
    # An earlier request or step may have written.
    levels.mark_dirty()
    try:
        yield
    finally:
        due = [call for level in levels[depth:] for call in level["cbs"]]
        del levels[depth:]
    # The app's own callbacks must not find old rows in the cache.
    loan.callbacks[:0] = [partial(call, *values, **options) for call, values, options in due]
