"""Marks a replica's sessions, so that its successor can end them if the replica freezes.

The mark is a comment at the start of raytx's own statements, and `pg_stat_activity` shows each
session's latest statement. A name would not do, because a pooler passes it on to the next client
of a session. That client's first statement replaces the mark.

A session that is running a handler's statement has no mark. Its service's successor recognises it
by its ticket.
"""

import hashlib
import os
import re
from collections.abc import Callable, Sequence
from typing import Any, Final

import msgspec

from raytx.storage.processes import ProcessId

# A replica's actors and workers inherit its mark through this variable.
_VARIABLE: Final = "_RAYTX_SESSION_MARK"
_MARK: Final = re.compile(r"/\* raytx [0-9a-f]+ \*/ ")
# Ending a wait for a synchronous standby would show a commit that the standby may never get.
_END: Final = """
SELECT pg_terminate_backend(pid) FROM pg_stat_activity
WHERE starts_with(query, '{mark}') AND pid <> pg_backend_pid()
    AND wait_event IS DISTINCT FROM 'SyncRep' AND usename {is_or_not} session_user"""


class OwnMark:
    """`text` begins this process's statements. It is empty unless the process is a replica's."""

    text = "".join(_MARK.findall(os.environ.get(_VARIABLE, "")))

    @classmethod
    def adopt(cls, mark: str) -> None:
        cls.text = mark
        os.environ[_VARIABLE] = mark


def mark_of(replica: ProcessId, schema: str) -> str:
    """A copy of the data in another schema names the same replica, but arrives at another mark."""
    digest = hashlib.sha256(msgspec.json.encode([replica, schema])).hexdigest()
    return f"/* raytx {digest[:16]} */ "


def end_marked(mark: str, rows: Callable[[str], Sequence[Any]]) -> int:
    """Tell the marked sessions in all databases of a server to end, and return their number.

    `rows` runs statements in one transaction, and returns the rows of the last.
    """
    assert _MARK.fullmatch(mark)
    # A session belongs to its login, and not to a role that the login has assumed.
    as_login = "SELECT set_config('role', 'none', true)"
    own = rows(f"{as_login}; {_END.format(mark=mark, is_or_not='=')}")
    others = rows(_END.format(mark=mark, is_or_not="<>"))
    return len(own) + len(others)
