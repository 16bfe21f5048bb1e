"""Tells from a statement's words whether it certainly writes or commits.

`statements.py` takes anything unknown for a write. These patterns fail steps, so they err the other
way.
"""

import re
from typing import Final

from ..statements import code_of, text_of

_BODY: Final = re.compile(r"(\$(?:[a-z_]\w*)?\$).*?\1", re.DOTALL | re.IGNORECASE)
_ROW_WRITE: Final = re.compile(
    r"(?:^|[()]) ?(?:insert|replace|update|delete|merge) (?!\()"
    r"(?:(?:low_priority|ignore|into|from|only) )*([^ (]+)"
    r"|^copy ([^ (]+).* from |^load (?:data|xml) "
)
_DEFINITION: Final = re.compile(
    r"(?:create|alter|drop|truncate|rename|grant|revoke|refresh) "
    r"(?!(?:or replace )?temp(?:orary)? )"
)
_TEMPORARY: Final = re.compile(r"create temp(?:orary)? table (?:if not exists )?([^ (]+)")


def statements_in(script: object) -> list[str]:
    """Return each statement in lower case, without its comments and text values."""
    code = code_of(_BODY.sub("x", text_of(script)))
    return [statement for part in code.split(";") if (statement := part.strip())]


def changes_schema(statement: str) -> bool:
    return bool(_DEFINITION.match(statement))


class WriteFinder:
    """Follows the statements of one connection.

    Attributes:
        has_written: whether the open transaction has sent a write. The caller resets it.
    """

    def __init__(self) -> None:
        self.has_written = False
        self._temporary_tables: set[str] = set()

    def note(self, statement: str) -> None:
        if created := _TEMPORARY.match(statement):
            self._temporary_tables.add(created[1])
        tables = {found[1] or found[2] for found in _ROW_WRITE.finditer(statement)}
        if tables - self._temporary_tables or changes_schema(statement):
            self.has_written = True
