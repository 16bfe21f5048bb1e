"""The reads with which the log answers a shard's lookups, beside its writes."""

from collections import Counter
from collections.abc import Sequence
from typing import Protocol

from raytx.storage.log_rows import bound_to, load_stored, stored_sizes, undecided_sleepers
from raytx.storage.spent_keys import spent_keys
from raytx.storage.tables import StoreSnapshot
from raytx.wire.log_messages import SpentKey
from raytx.wire.records import StoredTransaction


class LogLookups(Protocol):
    """The reads that answer a shard's lookups. All of them see the same state of the log.

    With `brief`, the stages, wakes and events of flows are left out.
    """

    @property
    def last_record(self) -> int: ...

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]: ...

    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]: ...

    def undecided_sleepers(self, transactions: Sequence[str]) -> list[str]: ...

    def sizes(self, transactions: Sequence[str], *, brief: bool) -> Counter[str]: ...

    def stored(self, transactions: Sequence[str], *, brief: bool) -> list[StoredTransaction]: ...

    def close(self) -> None: ...


class SqlLookups:
    """Implements `LogLookups` on a database snapshot, and closes the snapshot when done."""

    def __init__(self, snapshot: StoreSnapshot) -> None:
        self._sql = snapshot
        self.last_record = snapshot.meta["last_record"]

    def bound_to(self, keys: Sequence[str]) -> dict[str, str]:
        return bound_to(self._sql, keys)

    def spent(self, keys: Sequence[str]) -> dict[str, SpentKey]:
        return spent_keys(self._sql, keys)

    def undecided_sleepers(self, transactions: Sequence[str]) -> list[str]:
        return undecided_sleepers(self._sql, transactions)

    def sizes(self, transactions: Sequence[str], *, brief: bool) -> Counter[str]:
        return stored_sizes(self._sql, transactions, brief=brief)

    def stored(self, transactions: Sequence[str], *, brief: bool) -> list[StoredTransaction]:
        return load_stored(self._sql, transactions, brief=brief)

    def close(self) -> None:
        self._sql.close()
