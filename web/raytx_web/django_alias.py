"""Lends an envelope's transaction to a database alias of Django, and to those of its replicas.

A request gets a database wrapper of its own, whose connections are `LentConnection`s. Django
therefore manages autocommit, `atomic()` and reconnections as it does in any other request.
"""

from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import Any, Final

from django.db import connections

from .callbacks import after_commit
from .database import Loop
from .envelope import CannotJoinError
from .lending.app_links import connect_limit, open_app_link
from .lending.django_escapes import watch_other_connections
from .lending.drivers.driver_errors import as_psycopg_errors
from .lending.drivers.psycopg_names import TransactionStatus
from .lending.link import Link, Note, Psycopg2Link, PsycopgLink
from .lending.loan import Loan
from .lending.orms.django_caches import without_query_cache
from .lending.orms.sqlalchemy_connection import LentConnection
from .lending.silence.activity import Activity, follow_psycopg
from .lending.silence.login_limit import LoginLimit
from .lending.silence.routes import PostgresRoute
from .reports import LOGGER

_REPLACED: Final = (
    "get_new_connection",
    "chunked_cursor",
    "on_commit",
    "run_and_clear_commit_hooks",
)


class DjangoAlias:
    isolation_advice = "set the isolation_level in the database's OPTIONS to {}"
    blocks_loop = False

    def __init__(self, aliases: Sequence[str]) -> None:
        for alias in aliases:
            if alias not in connections:
                raise ValueError(
                    f"Join: the `alias` {alias!r} is not in Django's DATABASES: choose one of "
                    f"{', '.join(connections)}"
                )
        self._aliases = list(dict.fromkeys(aliases))
        self._login_limit = LoginLimit()
        # The app's own tests may run on SQLite, where they need no flows.
        self._check_vendors(ValueError, "postgresql", "sqlite")
        watch_other_connections()

    def open(self, _loop: Loop, /) -> Link:
        self._check_vendors(CannotJoinError, "postgresql")
        return open_app_link(PostgresRoute(self, self._connect, LOGGER.warning))

    @contextmanager
    def lending(self, loan: Loan) -> Iterator[None]:
        with ExitStack() as stack:
            for alias in self._aliases:
                stack.enter_context(_lent_to(alias, loan))
            # A cached answer would hide a read through an alias that is not lent.
            for alias in connections:
                stack.enter_context(without_query_cache(loan, alias))
            yield

    @contextmanager
    def calling_back(self, _loop: Loop, /) -> Iterator[None]:
        try:
            yield
        finally:
            # No request ever ends in this thread, so Django would never close them.
            connections.close_all()

    def _connect(self) -> Link:
        wrapper = _without_pool(self._aliases[0])
        with as_psycopg_errors(repr), self._login_limit.attempt() as limit_s:
            defaults = connect_limit(wrapper.Database.__name__, limit_s)
            parameters = defaults | wrapper.get_connection_params()
            wrapper.connection = wrapper.get_new_connection(parameters)
            wrapper.connection.autocommit = True
        return _AliasLink(wrapper, self._aliases)

    def _check_vendors(self, error: type[Exception], *allowed: str) -> None:
        for alias in self._aliases:
            wrapper = connections.create_connection(alias)
            if wrapper.vendor not in allowed:
                raise error(
                    f"Join: the `alias` {alias!r} is a {wrapper.display_name} database, but only "
                    "PostgreSQL can take part"
                )


class _AliasLink(Link):
    def __init__(self, wrapper: Any, aliases: list[str]) -> None:
        super().__init__()
        self.aliases = aliases
        self.name = wrapper.settings_dict["NAME"]
        self.real = wrapper.connection
        self.level = wrapper.isolation_level
        self._has_level = wrapper.settings_dict["OPTIONS"].get("isolation_level") is not None
        kind = Psycopg2Link if wrapper.Database.__name__ == "psycopg2" else PsycopgLink
        if kind is PsycopgLink:
            follow_psycopg(self.real, Activity())
        self._plain: Link = kind(self.real)
        self.pid = self._plain.pid
        self.driver = self._plain.driver
        self.activity = self._plain.activity
        self._ensure_timezone = wrapper.ensure_timezone

    def note_session(self, *, is_pooled: bool) -> None:  # noqa: ARG002 - Django does not care
        # Otherwise, every request would have to change this setting.
        with as_psycopg_errors(repr):
            self._ensure_timezone()

    def set_up(self, _note: Note, /) -> str:
        return str(self.level.name).lower().replace("_", " ") if self._has_level else ""

    def rows(self, statements: str) -> list[list[str]]:
        return self._plain.rows(statements)

    def status(self) -> TransactionStatus:
        return self._plain.status()

    def close(self) -> None:
        self._plain.close()

    def fileno(self) -> int:
        return self._plain.fileno()


@contextmanager
def _lent_to(alias: str, loan: Loan) -> Iterator[None]:
    link = loan.link
    assert isinstance(link, _AliasLink)
    before = connections[alias]
    wrapper = _without_pool(alias)
    is_other = alias != link.aliases[0] and wrapper.settings_dict["NAME"] != link.name
    vars(wrapper).update(
        isolation_level=link.level,
        get_new_connection=lambda _: LentConnection(loan, link.real, only_reads=is_other),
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
    hooks = wrapper.run_on_commit
    wrapper.run_on_commit = []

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
