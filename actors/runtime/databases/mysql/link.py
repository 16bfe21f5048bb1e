"""Sends raytx's own statements to MySQL, and returns a session to the state of a new one."""

import re
from collections.abc import Mapping
from typing import Any, Final

from pymysql.constants import COMMAND

from raytx.actors.runtime.databases.mysql.driver import MysqlDriver
from raytx.actors.runtime.databases.mysql.errors import (
    MysqlError,
    Unavailable,
    UnfitServer,
    classifying,
)
from raytx.actors.runtime.databases.mysql.options import NOT_MARIADB, driver_options
from raytx.actors.runtime.databases.port import IDLE_MS_MAX
from raytx.lending.link import Link

_RESET_CONNECTION: Final = 0x1F
_OLDEST: Final = 8, 4
# A reset forgets what the handshake and the server's `init_connect` have set.
_RESTORED: Final = (
    *("character_set_client", "character_set_results", "collation_connection"),
    *("sql_mode", "time_zone"),
)
# Outside a flow, raytx's statements must see only committed receipts, and leave nothing open.
_OWN: Final = "autocommit = 1, transaction_isolation = 'READ-COMMITTED', completion_type = 0"


class MysqlLink(Link):
    """Sends each statement as a command, because scripts would also be open to the app's SQL.

    Attributes:
        default_isolation: the level of a connection without raytx, in lower case.
        warnings: how many the latest statement has caused.
    """

    def __init__(self, options: Mapping[str, Any]) -> None:
        super().__init__()
        self.warnings = 0
        with classifying():
            self.real = MysqlDriver(**driver_options(options), read_timeout=IDLE_MS_MAX / 1_000)
        try:
            self._set_up()
        except BaseException:
            self.close()
            raise

    def rows(self, statements: str) -> list[list[str]]:
        with classifying():
            self.real.send(statements)
        return self._rows_of(self.real.result)

    def rows_of_each(self, *statements: str) -> list[list[list[str]]]:
        """Send short statements in one exchange. Each must be harmless if an earlier one fails."""
        with classifying():
            results = self.real.send_together([(COMMAND.COM_QUERY, one) for one in statements])
        return list(map(self._rows_of, results))

    def check_writable(self) -> None:
        """A replica may lack the latest votes and receipts."""
        if self.rows("SELECT @@read_only") != [["0"]]:
            self.close()
            raise Unavailable("the server is read-only")

    def limit_reads(self, seconds: float | None) -> None:
        # PyMySQL takes these options only for a new connection. If they differed, it would change
        # the socket's timeout twice for each statement.
        vars(self.real).update(_read_timeout=seconds, _write_timeout=seconds)

    def reset(self) -> None:
        """Roll back anything that is not prepared, and drop all variables and named locks."""
        real = self.real
        self.limit_reads(IDLE_MS_MAX / 1_000)
        real.doom, real.has_written = None, False
        vars(real).update(self._encoding)
        restore = [(COMMAND.COM_QUERY, self._restore), (COMMAND.COM_INIT_DB, self.database)]
        with classifying():
            real.send_together([(_RESET_CONNECTION, ""), *restore])
            if real.init_command:
                real.send(real.init_command)
                real.send_together(restore)

    def close(self) -> None:
        self.real.disconnect()

    def _rows_of(self, result: Any) -> list[list[str]]:
        self.warnings = result.warning_count
        return [list(map(_text_of, row)) for row in result.rows or ()]

    def _set_up(self) -> None:
        check_version(self.rows("SELECT VERSION()")[0][0])
        self.check_writable()
        names = ", ".join(f"@@{name}" for name in ("transaction_isolation", *_RESTORED))
        ((pid, self.database, packet_max, level, *values),) = self.rows(
            f"SELECT CONNECTION_ID(), DATABASE(), @@max_allowed_packet, {names}"
        )
        self.real.packet_max = int(packet_max)
        if not self.database:
            raise MysqlError("its settings name no database")
        self.pid, self.default_isolation = int(pid), level.lower().replace("-", " ")
        settings = (f"{name} = '{value}'" for name, value in zip(_RESTORED, values, strict=True))
        self._restore = f"SET SESSION {', '.join(settings)}, {_OWN}"
        self._encoding = {name: vars(self.real)[name] for name in ("charset", "encoding")}
        self.rows(self._restore)


def check_version(version: str) -> None:
    if "mariadb" in version.lower():
        raise UnfitServer(NOT_MARIADB)
    if tuple(map(int, re.findall(r"\d+", version)[:2])) < _OLDEST:
        raise UnfitServer(
            f"raytx needs MySQL 8.4 or later, but the server is {version}: upgrade it"
        )


def literal(text: str) -> str:
    """Quote text in a way that no `sql_mode` or character set changes."""
    return f"_binary X'{text.encode().hex()}'"


def _text_of(value: object) -> str:
    if isinstance(value, bytes):
        return value.decode(errors="replace")
    return "" if value is None else str(value)
