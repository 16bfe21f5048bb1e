"""How raytx's own services lend their transactions."""

import sys
from contextlib import suppress
from dataclasses import replace
from functools import cache
from typing import Final

from raytx.actors.runtime.databases.attributes import isolation_of, settings_outlast_commits_of
from raytx.app_code.user_code import app_line
from raytx.hazards.rules import HazardRules
from raytx.lending.escapes import watch_engines
from raytx.lending.lender import KeyChecks, Lender
from raytx.lending.watched_threads import note_background_threads, watch_threads
from raytx.storage.app_sql import TransactionMisusedError

SERVICE: Final = Lender(
    app_line, TransactionMisusedError, 'use a DatabaseService with transaction_isolation = "{}"'
)
# A step of a `SqlService` commits with its round, and `AppTransaction` guards its session.
SQL_SERVICE: Final = replace(
    SERVICE,
    rerun_states=(),
    key_checks=KeyChecks.NONE,
    refuses_caught_errors=False,
    separates_settings=False,
    overlaps_writers=False,
    keeps_locks=False,
    holds_callbacks=False,
    checks_reads=False,
)


def lender_of(service: object, rules: HazardRules) -> Lender:
    return replace(
        SERVICE,
        names_level=bool(isolation_of(service)),
        settings_outlast_commits=settings_outlast_commits_of(service),
        rules=rules,
    )


def watch_connections() -> None:
    """Watch a handler's threads, the drivers, and each ORM that the app has imported."""
    watch_threads()
    note_background_threads()
    _watch_drivers()
    watch_engines()
    if "django.db.backends.utils" in sys.modules:
        _watch_django()


@cache
def _watch_drivers() -> None:
    """Patch those that are installed, because a handler may import one just before it writes."""
    with suppress(ImportError):
        from raytx.lending.drivers.psycopg_escapes import watch_psycopg  # noqa: PLC0415 - an extra

        watch_psycopg()
    with suppress(ImportError):
        from raytx.actors.runtime.databases.adapters.pymysql_escapes import watch_pymysql  # noqa: PLC0415 - an extra

        watch_pymysql()


@cache
def _watch_django() -> None:
    from raytx.lending.django_escapes import watch_other_connections  # noqa: PLC0415 - an extra

    watch_other_connections()
