"""What the simulator needs from a scratch database, besides the service's own connections."""

from collections.abc import Collection, Sequence
from typing import Any, Protocol

from raytx.actors.runtime.databases.dialect import MYSQL, name_in_options
from raytx.testing.simulation.databases.postgres_control import PostgresControl

# The statements that bring a database's rows and sequences back to an earlier state.
SavedRows = Sequence[Any]


class ScratchControl(Protocol):
    """A connection with the rights of the database's owner. It needs no superuser."""

    sqlalchemy_url: str

    def blocked(self, sessions: Collection[int]) -> set[int]:
        """Return those of the sessions that wait for a lock."""

    def cancel(self, session: int) -> None:
        """Cancel a session's running statement."""

    def run(self, statements: SavedRows) -> None: ...

    def save(self) -> SavedRows: ...

    def skip_numbers(self) -> None:
        """Advance every sequence, so that new rows get other ids than in an earlier run."""

    def reader(self) -> Any:
        """Return the driver's connection for the app's invariants, which can only read."""

    def django_address(self) -> dict[str, Any]:
        """Return the keys of Django's `DATABASES` that lead to this database."""

    def close(self) -> None: ...


def control_of(settings: Any) -> ScratchControl:
    options = settings.connection_options()
    if name_in_options(options) != MYSQL:
        return PostgresControl(options)
    from raytx.testing.simulation.databases.mysql_control import MysqlControl  # noqa: PLC0415 - PyMySQL is an extra

    return MysqlControl(options)
