"""Has connections to MySQL given up if they fall silent; see `lending/silence`.

No session is killed here, because its id may be another's after a restart. The sweeper finds a
session with an open transaction by its name, and ends it.
"""

from collections.abc import Callable, Mapping
from typing import Any, Final

from raytx.actors.runtime.databases.mysql.driver import BareDriver
from raytx.actors.runtime.databases.mysql.options import driver_options
from raytx.lending.link import Link, as_text
from raytx.lending.silence.routes import ListedSession, Login, Route
from raytx.lending.silence.watcher import Watch
from raytx.orchestrator.telemetry.event_log import silence_reporter

# The columns of a `Login`. MariaDB has no `server_uuid`, but must get as far as its refusal.
MYSQL_LOGIN: Final = (
    "CONCAT('' /*!80000 , @@server_uuid */), @@read_only, CONNECTION_ID(), "
    "SUBSTRING_INDEX(USER(), '@', 1), UNIX_TIMESTAMP()"
)
# The times are whole seconds. The limit overrides the app's `sql_select_limit`.
_SESSIONS: Final = """SELECT processlist_id, processlist_user, 0,
    UNIX_TIMESTAMP() - processlist_time - 1, processlist_command = 'Sleep'
    OR processlist_id = CONNECTION_ID() OR processlist_state
    IN ('Receiving from client', 'Sending to client')
FROM performance_schema.threads WHERE processlist_id IS NOT NULL LIMIT 1000000"""
_ADDRESS: Final = ("host", "port", "user")


class _MysqlRoute(Route):
    def login(self, link: Link) -> Login:
        return Login.of(link.rows(f"SELECT {MYSQL_LOGIN} LIMIT 1")[0])

    def sessions(self, link: Link) -> list[ListedSession]:
        # A server without the Performance Schema lists not even its own threads.
        if not (rows := link.rows(_SESSIONS)):
            raise LookupError("the server lists no sessions")
        return list(map(ListedSession.of, rows))


class _InquiryLink(Link):
    def __init__(self, options: Mapping[str, Any]) -> None:
        super().__init__()
        arguments = driver_options(options)
        arguments.pop("init_command", "")
        self._real = BareDriver(**arguments, autocommit=True)

    def rows(self, statements: str) -> list[list[str]]:
        with self._real.cursor() as cursor:
            cursor.execute(statements)
            return as_text(cursor)

    def close(self) -> None:
        self._real.close()

    def fileno(self) -> int:
        return self._real.fileno()


def watch_driver(
    driver: BareDriver, options: Mapping[str, Any], current_options: Callable[[], Mapping[str, Any]]
) -> Watch:
    """Watch a connection that was opened with `options`. A later one may need a newer password."""
    key = ("mysql", *(str(options.get(name)) for name in _ADDRESS))
    route = _MysqlRoute(key, lambda: _InquiryLink(current_options()), silence_reporter())
    return Watch(driver.fileno(), driver.thread_id(), driver.activity, route)  # type: ignore[no-untyped-call]
