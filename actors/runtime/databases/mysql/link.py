"""Sends raytx's own statements to MySQL, and returns a session to the state of a new one."""

import re
from collections.abc import Callable, Mapping
from typing import Any, Final

from pymysql.constants import COMMAND, ER

from raytx.actors.runtime.databases.mysql.driver import MysqlDriver
from raytx.actors.runtime.databases.mysql.errors import (
    MysqlError,
    Unavailable,
    UnfitServer,
    classifying,
)
from raytx.actors.runtime.databases.mysql.options import NOT_MARIADB, driver_options
from raytx.actors.runtime.databases.mysql.session_state import SessionState
from raytx.actors.runtime.databases.mysql.watched import MYSQL_LOGIN, watch_driver
from raytx.actors.runtime.databases.port import IDLE_MS_MAX
from raytx.lending.link import Link
from raytx.lending.silence.verdicts import Login
from raytx.lending.silence.watcher import Watch

_OLDEST: Final = 8, 4
_ROLES: Final = "SELECT CURRENT_ROLE()"


class MysqlLink(Link):
    """Sends each statement as a command, because scripts would also be open to the app's SQL.

    `renewed` returns the options for a later connection, if they may change.

    Attributes:
        warnings: how many the latest statement has caused.
    """

    def __init__(
        self,
        options: Mapping[str, Any],
        read_s_max: float = IDLE_MS_MAX / 1_000,
        renewed: Callable[[], Mapping[str, Any]] | None = None,
    ) -> None:
        super().__init__()
        self.warnings = 0
        arguments = driver_options(options)
        init_command = arguments.pop("init_command", "")
        with classifying():
            self.real = MysqlDriver(**arguments, read_timeout=read_s_max)
        self.activity = self.real.activity
        try:
            self._set_up(
                init_command, watch_driver(self.real, options, renewed or (lambda: options))
            )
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
            self._leave_replica()

    def send_if_writable(self, statement: str, *before: str) -> None:
        """Send an XA statement, which even a read-only server would obey and log.

        XA has no conditional form, and a separate check would leave a round trip for the server to
        change. So its strings get double quotes, which ANSI_QUOTES makes a syntax error.
        """
        try:
            self.rows_of_each(
                *before,
                "SET sql_mode = IF(@@read_only, 'ANSI_QUOTES', '')",
                statement.replace("'", '"'),
                f"SET sql_mode = '{self.state.sql_mode}'",
            )
        except MysqlError as error:
            if error.number != ER.PARSE_ERROR:
                raise
            self._leave_replica()

    def limit_reads(self, seconds: float | None) -> None:
        # PyMySQL takes these options only for a new connection. If they differed, it would change
        # the socket's timeout twice for each statement.
        vars(self.real).update(_read_timeout=seconds, _write_timeout=seconds)

    def reset(self) -> None:
        """Roll back anything that is not prepared, and drop all variables and named locks."""
        real = self.real
        self.limit_reads(IDLE_MS_MAX / 1_000)
        real.doom = None
        real.writes = 0
        vars(real).update(self._encoding)
        with classifying():
            *_, roles = real.send_together([*self.state.commands, (COMMAND.COM_QUERY, _ROLES)])
        # A reset keeps the roles that a handler has chosen.
        if self._rows_of(roles) != self._roles:
            self.close()

    def close(self) -> None:
        self.real.disconnect()

    def fileno(self) -> int:
        return self.real.fileno()

    def _leave_replica(self) -> None:
        self.close()
        raise Unavailable("the server is read-only")

    def _rows_of(self, result: Any) -> list[list[str]]:
        self.warnings = result.warning_count
        return [list(map(_text_of, row)) for row in result.rows or ()]

    def _set_up(self, init_command: str, watch: Watch) -> None:
        ((version, packet_max, *login),) = self.rows(
            f"SELECT VERSION(), @@max_allowed_packet, {MYSQL_LOGIN}"
        )
        check_version(version)
        watch.identify(login)
        own = Login.of(login)
        if own.is_standby:
            self._leave_replica()
        self.pid = own.pid
        self.real.packet_max = int(packet_max)
        self.state = SessionState(self.real, init_command)
        self._roles = self.rows(_ROLES)
        self.database: str = self.state.database
        if not self.database:
            raise MysqlError("its settings name no database")
        self._encoding = {name: vars(self.real)[name] for name in ("charset", "encoding")}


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
