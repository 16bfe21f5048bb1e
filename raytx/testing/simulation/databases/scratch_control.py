"""What the simulator needs from a scratch database, besides the service's own connections."""

from collections.abc import Callable, Collection, Sequence
from typing import Any, Protocol

from raytx.testing.contract.databases.database_harness import Scratch
from raytx.testing.databases.postgres_scratch import PostgresScratch
from raytx.testing.simulation.databases.postgres_control import PostgresControl

# What only its own control can read: a database's contents at some earlier time.
SavedRows = Any


class ScratchControl(Protocol):
    """A connection with the rights of the database's owner. It needs no superuser."""

    sqlalchemy_url: str
    # Whether `blocked` leaves a session out as soon as the holder of its lock has ended.
    knows_releases_at_once: bool

    def blocked(self, sessions: Collection[int]) -> set[int]:
        """Return those of the sessions that wait for a lock."""

    def cancel(self, session: int) -> None:
        """Cancel a session's running statement."""

    def run(self, statements: Sequence[str]) -> None: ...

    def save(self) -> SavedRows:
        """No transaction may be open or prepared, here and in `restore`."""

    def restore(self, saved: SavedRows, /) -> None:
        """Undo all changes since `save`. The cost depends on the tables that have changed."""

    def skip_numbers(self) -> None:
        """Advance every sequence, so that new rows get other ids than in an earlier run."""

    def reader(self) -> Any:
        """Return the driver's connection for the app's invariants, which can only read."""

    def django_address(self) -> dict[str, Any]:
        """Return the keys of Django's `DATABASES` that lead to this database."""

    def close(self) -> None: ...


def control_of(
    scratch: Scratch, disconnect: Callable[[], None], set_up: Callable[[], None]
) -> ScratchControl:
    """A control calls the functions before and after it replaces the whole database."""
    if isinstance(scratch, PostgresScratch):
        return PostgresControl(scratch, disconnect, set_up)
    from raytx.testing.simulation.databases.mysql_control import MysqlControl  # noqa: PLC0415 - PyMySQL is an extra

    return MysqlControl(scratch.settings.connection_options())
