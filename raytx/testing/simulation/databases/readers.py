"""The connections through which invariants and tests read a scratch database."""

# ruff: noqa: PLC0415 - SQLAlchemy and Django are extras

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from typing import Any, Final

from raytx.actors.runtime.databases.adapters.sql_methods import (
    class_of_connection,
    is_step_handler,
    methods_with_connection,
)
from raytx.orchestrator.errors import invalid_input
from raytx.testing.simulation.databases.scratch_control import ScratchControl

# These entries of a Django alias's `OPTIONS` could lead to the real database.
_ADDRESSES: Final = {
    *("pool", "service", "passfile", "read_default_file", "read_default_group", "unix_socket"),
    *("host", "hostaddr", "port", "user", "password", "passwd", "dbname", "database", "db"),
}


class Readers:
    def __init__(self, service: Any, control: ScratchControl) -> None:
        self._service = service
        self._control = control
        self._lent = ExitStack()
        # A SQLAlchemy engine, and the driver's connection that it uses.
        self._engine: tuple[Any, object] | None = None
        self._django: Any = None

    def of_kind(self, kind: type | None) -> Any:
        """See `FinalState.database`."""
        driver = self._control.reader()
        wanted = _sqlalchemy_names(kind or self._usual_kind())
        if kind is None:
            wanted = {name.removeprefix("Async") for name in wanted}
        if "Session" in wanted:
            from sqlalchemy.orm import Session

            is_own = kind is not None and issubclass(kind, Session)
            session: Any = kind if is_own else Session
            return self._lent.enter_context(session(self._engine_on(driver)))
        if "Connection" in wanted:
            return self._lent.enter_context(self._engine_on(driver).connect())
        if kind is None or isinstance(driver, kind):
            return driver
        raise invalid_input(
            f"kind: the database of {self._service.name!r} cannot be read with a {kind.__name__}: "
            f"use SQLAlchemy's Session or Connection, or {type(driver).__module__}.Connection"
        )

    @contextmanager
    def reading(self) -> Iterator[None]:
        """See `ReadableDatabase.reading`."""
        self._control.reader()
        if not self._service.uses_django:
            yield
            return
        from django.db import connections

        alias = self._service.alias
        own = connections[alias]
        connections[alias] = self._django = self._django or self._wrapper_like(own)
        try:
            yield
        finally:
            connections[alias] = own

    def end_transactions(self) -> None:
        self._lent.close()

    def close(self) -> None:
        self._lent.close()
        if self._django is not None:
            self._django.close()
            self._django = None

    def _usual_kind(self) -> type:
        methods = methods_with_connection(self._service)
        kinds = (class_of_connection(method) for name, method in methods if is_step_handler(name))
        return next(kinds, object)

    def _engine_on(self, driver: object) -> Any:
        from sqlalchemy import StaticPool, create_engine

        if self._engine is None or self._engine[1] is not driver:
            url = self._control.sqlalchemy_url
            self._engine = create_engine(url, creator=lambda: driver, poolclass=StaticPool), driver
        return self._engine[0]

    def _wrapper_like(self, own: Any) -> Any:
        given = own.settings_dict["OPTIONS"]
        options = {name: value for name, value in given.items() if name not in _ADDRESSES}
        settings = own.settings_dict | self._control.django_address() | {"OPTIONS": options}
        wrapper = type(own)(settings | {"AUTOCOMMIT": True}, own.alias)
        wrapper.connect()
        return wrapper


def _sqlalchemy_names(kind: type) -> set[str]:
    return {base.__name__ for base in kind.__mro__ if base.__module__.startswith("sqlalchemy.")}
