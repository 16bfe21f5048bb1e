"""Sends raytx's own statements to MySQL, and returns a session to the state of a new one.

This module also finds the commands that give a reset MySQL session the state of a new connection of
the app. A reset forgets the login's settings, and does not run the server's `init_connect` again.
raytx copies the variables that `init_connect` has set, since running it might log a login for each
flow.
"""

import re
from collections.abc import Callable, Mapping

# ruff: noqa: S608 - the statements contain only the server's own names
from contextlib import suppress
from typing import Any, Final

from pymysql.constants import COMMAND, ER

from raytx.actors.runtime.databases.mysql.driver import BareDriver, MysqlDriver
from raytx.actors.runtime.databases.mysql.errors import (
    Denied,
    MysqlError,
    Unavailable,
    UnfitServer,
    classifying,
)
from raytx.actors.runtime.databases.mysql.options import NOT_MARIADB, driver_options
from raytx.actors.runtime.databases.mysql.statements import statements_in
from raytx.actors.runtime.databases.port import IDLE_MS_MAX
from raytx.lending.link import Link, as_text
from raytx.lending.silence.routes import ListedSession, Login, Route
from raytx.lending.silence.watcher import Watch
from raytx.telemetry.event_log import silence_reporter

_OLDEST: Final = 8, 4
_ROLES: Final = "SELECT CURRENT_ROLE()"

_RESET: Final = (0x1F, "")
_OF_LOGIN: Final = (
    *("character_set_client", "character_set_results", "collation_connection"),
    *("sql_mode", "time_zone", "wait_timeout"),
)
# These change by themselves, or follow from others.
_DERIVED: Final = re.compile(
    r"timestamp|statement_id|(warning|error)_count|identity|last_insert_id|character_set_connection"
)
_OF_THREAD: Final = "WHERE thread_id = PS_CURRENT_THREAD_ID() LIMIT 10000"
# Outside a flow, raytx's statements must see only committed receipts, and leave nothing open.
_OWN: Final = ("autocommit = 1", "transaction_isolation = 'READ-COMMITTED'", "completion_type = 0")
# With other values, those statements could miss rows, or be refused.
_NEUTRAL: Final = {"sql_select_limit": 2**64 - 1, "sql_safe_updates": 0, "sql_big_selects": 1}
_TIMEOUTS: Final = {
    "innodb_lock_wait_timeout": "lock_timeout_ms",
    "lock_wait_timeout": "lock_timeout_ms",
    "max_execution_time": "statement_timeout_ms",
}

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


class SessionState:
    """Takes a connection that has just logged in, and runs `init_command` on it.

    Attributes:
        commands: these reset the session, and prepare it for raytx's own statements.
        in_flow: the assignments that then turn it into the app's session.
        ignored: describes the settings that no step gets.
    """

    def __init__(self, db: MysqlDriver, init_command: str) -> None:
        self._db = db
        self.ignored = list[str]()
        database, init_connect = self._values("DATABASE()", "@@init_connect")
        login = _set(*self._assignments(*_OF_LOGIN))
        self.commands = [_RESET, login]
        if database:
            self.commands.append((COMMAND.COM_INIT_DB, database))
        if init_connect:
            # The deploy's check names a missing privilege.
            with suppress(Denied):
                self._copy_init_connect(init_connect)
        self._run_init_command(init_command)
        self.database, self.sql_mode, *values = self._values(
            "DATABASE()", "@@sql_mode", *map("@@{}".format, _NEUTRAL)
        )
        apps = {
            name: own for name, own in zip(_NEUTRAL, values, strict=True) if own != _NEUTRAL[name]
        }
        self.in_flow = [f"{name} = {value}" for name, value in apps.items()]
        own = [*_OWN, *(f"{name} = {_NEUTRAL[name]}" for name in apps)]
        self._send(_set(*own))
        if init_connect or init_command:
            self._note_timeouts()
            self.commands.append(_set(*own))
        else:
            self.commands[1] = COMMAND.COM_QUERY, ", ".join([login[1], *own])

    def _copy_init_connect(self, script: str) -> None:
        if re.search(r"\b(prepare|temporary)\b", script, re.IGNORECASE):
            self.ignored.append("of the server's `init_connect`, steps get only the variables")
        before = self._variables("variables_by_thread")
        names = [name for name in before if not _DERIVED.fullmatch(name)]
        assignments = dict(zip(names, self._assignments(*names), strict=True))
        own = list(map(self._user_variable, self._variables("user_variables_by_thread")))
        self._send(*self.commands)
        after = self._variables("variables_by_thread")
        copied = []
        for assignment in [*(assignments[one] for one in names if before[one] != after[one]), *own]:
            try:
                self._send(_set(assignment))
                copied.append(assignment)
            except MysqlError as error:
                if error.may_pass:
                    raise
                name = assignment.partition(" = ")[0]
                self.ignored.append(
                    f"its user cannot set {name} as the server's `init_connect` does"
                )
        if copied:
            self.commands.append(_set(*copied))

    def _run_init_command(self, script: str) -> None:
        for number, statement in enumerate(statements_in(script), 1):
            self.commands.append((COMMAND.COM_QUERY, statement))
            try:
                self._send(self.commands[-1])
            except MysqlError as error:
                if error.may_pass:
                    raise
                raise UnfitServer(
                    f"statement {number} of its init_command fails: {error}"
                ) from None

    def _note_timeouts(self) -> None:
        are_set = self._values(*(f"@@{name} <> @@GLOBAL.{name}" for name in _TIMEOUTS))
        self.ignored += [
            f"its `{attribute}` replaces the {name} from `init_command` or `init_connect`"
            for (name, attribute), is_set in zip(_TIMEOUTS.items(), are_set, strict=True)
            if is_set
        ]

    def _variables(self, table: str) -> dict[str, Any]:
        columns = "CAST(variable_name AS BINARY), CAST(variable_value AS BINARY)"
        rows = self._rows(f"SELECT {columns} FROM performance_schema.{table} {_OF_THREAD}")
        return {name.decode(): value for name, value in rows}

    def _assignments(self, *names: str) -> list[str]:
        values = self._values(*map("@@SESSION.{}".format, names))
        return [f"{name} = {self._db.escape(one)}" for name, one in zip(names, values, strict=True)]

    def _user_variable(self, name: str) -> str:
        name = f"@`{name.replace('`', '``')}`"
        value, data, charset, collation = self._values(
            *(f"{function}({name})" for function in ("", "hex", "charset", "collation"))
        )
        if isinstance(value, str):
            return f"{name} = _{charset} X'{data}' COLLATE `{collation}`"
        return f"{name} = {self._db.escape(value)}"

    def _values(self, *expressions: str) -> list[Any]:
        (row,) = self._rows(f"SELECT {', '.join(expressions)} LIMIT 1")
        return [one.decode(errors="replace") if isinstance(one, bytes) else one for one in row]

    def _rows(self, statement: str) -> Any:
        return self._send((COMMAND.COM_QUERY, statement)).rows

    def _send(self, *commands: tuple[int, str]) -> Any:
        with classifying():
            return self._db.send_together(list(commands))[-1]


def _set(*assignments: str) -> tuple[int, str]:
    return COMMAND.COM_QUERY, f"SET {', '.join(assignments)}"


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
    """Watch a connection that was opened with `options`. A later one may need a newer password.

    No session is killed here, because its id may be another's after a restart. The sweeper finds a
    session with an open transaction by its name, and ends it.
    """
    key = ("mysql", *(str(options.get(name)) for name in _ADDRESS))
    route = _MysqlRoute(key, lambda: _InquiryLink(current_options()), silence_reporter())
    return Watch(driver.fileno(), driver.thread_id(), driver.activity, route)  # type: ignore[no-untyped-call]
