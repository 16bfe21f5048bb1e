"""Lends an envelope's transaction to one of Django's database aliases.

A request gets a database wrapper of its own, whose connections are `LentConnection`s. Django
therefore manages autocommit, `atomic()` and reconnections as it does in any other request.
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

from django.db import connections

from .callbacks import after_commit
from .database import Loop
from .lending.django_escapes import watch_other_connections
from .lending.driver_errors import ReadOnlySessionError, as_psycopg_errors
from .lending.link import Link, Note, Psycopg2Link, PsycopgLink
from .lending.loan import Loan
from .lending.psycopg_names import TransactionStatus
from .lending.sqlalchemy_connection import LentConnection

_REPLACED: Final = (
    "get_new_connection",
    "chunked_cursor",
    "on_commit",
    "run_and_clear_commit_hooks",
)


class DjangoAlias:
    isolation_advice = "set the isolation_level in the database's OPTIONS to {}"

    def __init__(self, alias: str) -> None:
        if alias not in connections:
            raise ValueError(
                f"Join: the `alias` {alias!r} is not in Django's DATABASES: choose one of "
                f"{', '.join(connections)}"
            )
        if (wrapper := connections.create_connection(alias)).vendor != "postgresql":
            raise ValueError(
                f"Join: the `alias` {alias!r} is a {wrapper.display_name} database, but only "
                "PostgreSQL can take part"
            )
        self._alias = alias
        watch_other_connections()

    def open(self, _loop: Loop, /) -> Link:
        wrapper = _without_pool(self._alias)
        with as_psycopg_errors(repr):
            real = wrapper.connection = wrapper.get_new_connection(wrapper.get_connection_params())
            real.autocommit = True
            # Otherwise, every request would have to change this setting.
            wrapper.ensure_timezone()
        link = _AliasLink(wrapper)
        if link.rows("SHOW transaction_read_only") == [["on"]]:
            link.close()
            raise ReadOnlySessionError("the session is read-only")
        return link

    @contextmanager
    def lending(self, loan: Loan) -> Iterator[None]:
        alias, link = self._alias, loan.link
        assert isinstance(link, _AliasLink)
        before, wrapper = connections[alias], _without_pool(alias)
        vars(wrapper).update(
            isolation_level=link.level,
            get_new_connection=lambda _: LentConnection(loan, link.real),
            # Django would build a server-side cursor on the driver's own connection.
            chunked_cursor=wrapper.cursor,
            on_commit=partial(_on_commit, wrapper),
            run_and_clear_commit_hooks=partial(_hold_hooks, wrapper),
        )
        connections[alias] = wrapper
        try:
            yield
        finally:
            connections[alias] = before
            wrapper.close()
        if loan.callbacks:
            loan.callbacks.insert(0, partial(_use_for_callbacks, wrapper))

    @contextmanager
    def calling_back(self, _loop: Loop, /) -> Iterator[None]:
        try:
            yield
        finally:
            # No request ever ends in this thread, so Django would never close them.
            connections.close_all()


class _AliasLink(Link):
    def __init__(self, wrapper: Any) -> None:
        super().__init__()
        self.alias, self.real, self.level = (
            wrapper.alias,
            wrapper.connection,
            wrapper.isolation_level,
        )
        self._has_level = wrapper.settings_dict["OPTIONS"].get("isolation_level") is not None
        kind = Psycopg2Link if wrapper.Database.__name__ == "psycopg2" else PsycopgLink
        self._plain: Link = kind(self.real)
        self.pid, self.driver = self._plain.pid, self._plain.driver

    def set_up(self, _note: Note, /) -> str:
        return str(self.level.name).lower().replace("_", " ") if self._has_level else ""

    def rows(self, statements: str) -> list[list[str]]:
        return self._plain.rows(statements)

    def status(self) -> TransactionStatus:
        return self._plain.status()

    def close(self) -> None:
        self._plain.close()


def _without_pool(alias: str) -> Any:
    wrapper = connections.create_connection(alias)
    options = {**wrapper.settings_dict["OPTIONS"]}
    options.pop("pool", None)
    wrapper.settings_dict = {**wrapper.settings_dict, "OPTIONS": options}
    return wrapper


def _on_commit(wrapper: Any, func: Callable[[], object], robust: bool = False) -> None:  # noqa: FBT001, FBT002 - Django's signature
    """Outside `atomic()`, Django calls the function at once."""
    is_due = callable(func) and not wrapper.in_atomic_block
    type(wrapper).on_commit(wrapper, partial(after_commit, func) if is_due else func, robust)


def _hold_hooks(wrapper: Any) -> None:
    """Keep the callbacks of one block together, because a failed one stops the others."""
    hooks, wrapper.run_on_commit = wrapper.run_on_commit, []

    def run() -> None:
        wrapper.run_on_commit = hooks
        wrapper.run_and_clear_commit_hooks()

    if hooks:
        after_commit(run)


def _use_for_callbacks(wrapper: Any) -> None:
    """Reconnect with the request's wrapper, whose attributes may name a tenant."""
    for name in _REPLACED:
        delattr(wrapper, name)
    wrapper.inc_thread_sharing()
    connections[wrapper.alias] = wrapper
