"""Stops a write that a handler is about to commit on a PyMySQL connection of its own.

MySQL does not tell an ordinary user whether a transaction has written, so the words decide.
"""

import re
from functools import cache, wraps
from typing import Any, Final
from weakref import WeakKeyDictionary

import pymysql
from pymysql.constants import COMMAND

from raytx.lending import patches
from raytx.lending.drivers.write_statements import WriteFinder, changes_schema, statements_in
from raytx.lending.loan import Loan
from raytx.lending.watched_threads import guarded_loan, refuse_outside_write

_BEGINS: Final = re.compile(r"begin\b|start transaction\b|xa (?:start|begin)\b")
_ENDS: Final = re.compile(r"commit\b|xa (?:prepare|commit)\b|lock tables?\b")
_AUTOCOMMIT: Final = re.compile(r"set .*\bautocommit ?= ?(?:(1|on|true)|\w+)")
_ROLLS_BACK: Final = re.compile(r"(?:xa )?rollback\b(?!.* to )")
# Unlike PostgreSQL, MySQL has backslash escapes, text in double quotes, and comments after `#`.
_NO_CODE: Final = re.compile(
    r"""'(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*"|(?:#|-- )[^\n]*|/\*.*?\*/|`""", re.DOTALL
)


class _Session(WriteFinder):
    has_begun = False


_SESSIONS: Final[WeakKeyDictionary[Any, _Session]] = WeakKeyDictionary()


@cache
def watch_pymysql() -> None:
    own = vars(pymysql.Connection)["_execute_command"]

    @wraps(own)
    def execute(connection: Any, command: int, sql: Any) -> Any:
        loan = guarded_loan()
        # Only raytx's own connections have an `activity`.
        if loan and command == COMMAND.COM_QUERY and not hasattr(connection, "activity"):
            _check(loan, connection, sql if isinstance(sql, str) else bytes(sql).decode("latin-1"))
        return own(connection, command, sql)

    patches.install("pymysql:Connection._execute_command", execute)


def _check(loan: Loan, connection: Any, script: str) -> None:
    session = _SESSIONS.setdefault(connection, _Session())
    autocommits = connection.get_autocommit()
    for statement in statements_in(_NO_CODE.sub(_placeholder, script)):
        session.note(statement)
        mode = _AUTOCOMMIT.match(statement)
        autocommits = bool(mode[1]) if mode else autocommits
        begins = bool(_BEGINS.match(statement))
        # MySQL also commits before each of these statements.
        ends = begins or _ENDS.match(statement) or changes_schema(statement)
        if session.has_written and (ends or (autocommits and not session.has_begun)):
            session.has_written = False
            connection.rollback()
            refuse_outside_write(loan)
        if ends or _ROLLS_BACK.match(statement):
            session.has_written = False
            session.has_begun = begins


def _placeholder(found: re.Match[str]) -> str:
    return {"`": "", "'": "x", '"': "x"}.get(found[0][0], " ")
