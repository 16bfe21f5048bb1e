"""How raytx's own services lend their transactions."""

from dataclasses import replace
from typing import Final

from raytx.actors.runtime.databases.attributes import settings_outlast_commits_of
from raytx.lending.lender import KeyChecks, Lender
from raytx.orchestrator.app_code.user_code import app_line
from raytx.orchestrator.storage.postgres.app_transaction import TransactionMisusedError

SERVICE: Final = Lender(
    app_line, TransactionMisusedError, 'use a DatabaseService with transaction_isolation = "{}"'
)
# A step of a `SqlService` commits with its batch, and `AppTransaction` guards its session.
SQL_SERVICE: Final = replace(
    SERVICE,
    rerun_states=(),
    key_checks=KeyChecks.NONE,
    refuses_caught_errors=False,
    separates_settings=False,
    overlaps_writers=False,
    keeps_locks=False,
    holds_callbacks=False,
)


def lender_of(service: object) -> Lender:
    return replace(SERVICE, settings_outlast_commits=settings_outlast_commits_of(service))
