"""Finds the transactions that late rollbacks still need, which must be neither purged nor erased.

Only the services know of late rollbacks, so the log reads their stores. That works even while a
service is down or is no longer deployed, and it adds nothing to the messages of a transaction.
"""

import sys
from collections.abc import Collection, Mapping
from contextlib import closing
from typing import Final, NamedTuple

from raytx.errors import DefiniteError
from raytx.shared_policy.late_requests import LateRollback, is_overdue
from raytx.storage.place import Place
from raytx.storage.tables import CALL_COLUMNS, Sql, StoreError
from raytx.wire.messages import Kind


class Needed(NamedTuple):
    """The transactions with late rollbacks, and the state of the log before they were read.

    A service stores a late rollback before it acknowledges the step. So `transactions` is complete
    for those that had ended by `last_record`. Any other transaction may be missing, but its end is
    dated no earlier than `watermark_ms`.
    """

    transactions: Collection[str]
    last_record: int = sys.maxsize
    watermark_ms: int = sys.maxsize


NONE_NEEDED: Final = Needed(frozenset())


def services_at(place: Place) -> Mapping[str, bool]:
    """Return the services that have a store, and whether each has an actor."""
    manifest = place.manifest()
    record = place.record()
    names = manifest.services if manifest else ()
    return {name: record is None or name in record.services for name in names}


def late_services(place: Place, now_ms: int) -> dict[str, set[str]]:
    """Return, for each transaction, the services that have yet to run a late rollback of it.

    A removed service may be deployed again, so its late rollbacks count until they are overdue.

    Raises:
        RaytxError: the store of a deployed service cannot be read.
    """
    found: dict[str, set[str]] = {}
    for name, is_deployed in services_at(place).items():
        try:
            repeats = _read(place, name)
        except DefiniteError:
            if is_deployed:
                raise
            continue
        for transaction, repeat in repeats:
            if is_deployed or not is_overdue(repeat, now_ms):
                found.setdefault(transaction, set()).add(name)
    return found


def late_rollbacks_in(store: Sql) -> list[tuple[str, LateRollback]]:
    """Return the late rollbacks in a service's store, each with its transaction."""
    query = f"SELECT {CALL_COLUMNS} FROM {store.prefix}calls WHERE kind = ?"  # noqa: S608 - made of constants
    rows = store.rows(query, (int(Kind.ROLLBACK),))
    return [(txn, LateRollback(*times_ms)) for txn, _step, _kind, *times_ms in rows]


def _read(place: Place, service: str) -> list[tuple[str, LateRollback]]:
    with closing(place.read_service(service)) as store:
        try:
            return late_rollbacks_in(store)
        except StoreError as error:
            raise store.damaged(f"its late rollbacks cannot be read: {error}") from error
