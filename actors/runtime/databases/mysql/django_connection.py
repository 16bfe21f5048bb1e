"""Lends a step's MySQL connection to Django, which then behaves as it does inside `atomic()`."""

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any, Final

import pymysql
from django.db import connections
from django.db.backends.signals import connection_created
from django.db.transaction import atomic

from raytx.actors.runtime.databases.adapters.django_adapter import (
    CLOSES_IN_BLOCK,
    CallbackBlock,
    checked_call,
    refuse_after_return,
    without_other_aliases,
)
from raytx.actors.runtime.databases.mysql.driver import BareDriver, MysqlDriver
from raytx.actors.runtime.databases.mysql.link import MYSQL_LOGIN, watch_driver
from raytx.actors.runtime.databases.mysql.mysqlclient import imitate_mysqlclient
from raytx.actors.runtime.databases.mysql.options import driver_options
from raytx.actors.runtime.databases.mysql.statements import statements_in
from raytx.actors.runtime.databases.port import Handler
from raytx.lending.orms.django_caches import without_query_cache
from raytx.lending.savepoints.own_sql import MUST_NOT_END

_ENDING: Final = ("begin", "commit", "rollback", "close")
_NUMBER: Final = re.compile(rb"-?\d+(\.\d+)?")
_ZERO_DATE: Final = re.compile(r"0000-|\d{4}-(00|\d\d-00)")
_DISABLED: Final = ("close_if_unusable_or_obsolete", "_set_autocommit", "_commit", "_rollback")


def lend_to_django(service: Any, db: MysqlDriver, handler: Handler) -> Any:
    loan = db.current()
    with (
        without_query_cache(loan, service.alias),
        without_other_aliases(service),
        _attached(service.alias, db) as wrapper,
    ):
        blocks = defaultdict[object, CallbackBlock](lambda: CallbackBlock(partial(_call, service)))
        wrapper.on_commit = partial(_on_commit, wrapper, wrapper.on_commit, blocks)
        result = checked_call(wrapper, loan, partial(handler, db))
        loan.callbacks += [callback for _, callback, *_ in wrapper.run_on_commit]
        return result


@contextmanager
def _attached(alias: str, db: MysqlDriver) -> Iterator[Any]:
    loan = db.current()
    before = connections[alias]
    wrapper = connections.create_connection(alias)

    def close() -> None:
        if len(wrapper.atomic_blocks) > 1 and not loan.has_ended:
            loan.refuse(CLOSES_IN_BLOCK)

    # Code such as `close_old_connections` must not end the step's transaction.
    vars(wrapper).update(dict.fromkeys(_DISABLED, lambda *_: None), close=close)
    vars(wrapper).update(connection=db, connect=refuse_after_return, isolation_level=None)
    vars(wrapper).update(db.kept.get("django", {}))
    vars(db).update(dict.fromkeys(_ENDING, partial(loan.refuse, f"an atomic block {MUST_NOT_END}")))
    if "options" not in db.kept:
        db.kept["options"] = wrapper.get_connection_params()
        wrapper.isolation_level = None
    _convert_for(wrapper, db, db.kept["options"])
    connections[alias] = wrapper
    try:
        with atomic(alias, savepoint=False):
            # As in Django's own tests, a durable block may then run inside this one.
            wrapper.atomic_blocks[0]._from_testcase = True  # noqa: SLF001
            wrapper.init_connection_state()
            db.kept["django"] = {"mysql_server_data": wrapper.mysql_server_data}
            connection_created.send(type(wrapper), connection=wrapper)
            yield wrapper
    finally:
        connections[alias] = before
        wrapper.connection = None
        for name in (*_ENDING, "cursor", "escape"):
            vars(db).pop(name, None)


def _convert_for(wrapper: Any, db: Any, options: dict[str, Any]) -> None:
    """Make `db` convert values as a connection with the alias's driver and options does."""
    conversions = options["conv"].items()
    db.encoders = {kind: write for kind, write in conversions if not isinstance(kind, int)}
    db.decoders = {kind: read for kind, read in conversions if isinstance(kind, int)}
    if wrapper.Database is not pymysql:
        has_prefix = bool(options.get("binary_prefix"))
        imitate_mysqlclient(db, wrapper.Database, has_binary_prefix=has_prefix)
        return
    # The web app may use mysqlclient nevertheless, and PyMySQL's results here are of use to nobody.
    db.escape = partial(_with_numbers_as_text, db)
    wrapper.ops.get_db_converters = partial(_without_zero_dates, wrapper.ops.get_db_converters)


def _with_numbers_as_text(db: Any, value: object, mapping: object = None) -> str:
    """In a numeric column, PyMySQL's hexadecimal form of b"7" would be 55."""
    if isinstance(value, bytes | bytearray) and _NUMBER.fullmatch(value):
        value = value.decode()
    return str(type(db).escape(db, value, mapping))


def _without_zero_dates(converters_of: Callable[[Any], list[Any]], expression: Any) -> list[Any]:
    def convert(value: object, *_: object) -> object:
        return None if isinstance(value, str) and _ZERO_DATE.match(value) else value

    is_date = expression.output_field.get_internal_type() in ("DateField", "DateTimeField")
    converters = converters_of(expression)
    return [convert, *converters] if is_date else list(converters)


def _on_commit(
    wrapper: Any,
    register: Callable[..., None],
    blocks: dict[object, CallbackBlock],
    func: Callable[[], object],
    robust: bool = False,  # noqa: FBT001, FBT002 - Django's signature
) -> None:
    """Register a callback as a part of the app's outermost block, which follows raytx's own."""
    own = wrapper.atomic_blocks[1:]
    block = (wrapper.savepoint_ids[1] or own[0]) if own else object()
    register(partial(blocks[block].run, func, is_robust=robust) if callable(func) else func)


def _call(service: Any, callback: Callable[[], object]) -> None:
    """Let a callback use the service's database, which need not be that of its alias."""
    before = connections[service.alias]
    wrapper = connections.create_connection(service.alias)
    wrapper.get_new_connection = partial(_connect, service, wrapper)
    connections[service.alias] = wrapper
    try:
        callback()
    finally:
        # No request ever ends in this thread, so Django would never close them.
        connections.close_all()
        connections[service.alias] = before


def _connect(service: Any, wrapper: Any, of_alias: dict[str, Any]) -> BareDriver:
    given = service.connection_options()
    options = driver_options(given)
    script = options.pop("init_command", "")
    db = BareDriver(**options, autocommit=True)
    watch = watch_driver(db, given, service.connection_options)
    with db.cursor() as cursor:
        cursor.execute(f"SELECT {MYSQL_LOGIN}")
        watch.identify(cursor.fetchall()[0])
    _convert_for(wrapper, db, of_alias)
    for statement in statements_in(script):
        with db.cursor() as cursor:
            cursor.execute(statement)
    return db
