"""Finds the statements in a text of MySQL's SQL."""

import re
from typing import Final

# Matches strings, quoted names and the comments that MySQL does not execute.
NOT_CODE: Final = (
    r"""(?s:'(?:[^'\\]|\\.)*+'|"(?:[^"\\]|\\.)*+"|`[^`]*`|/\*(?!!).*?\*/)|(?:#|--(?=\s)).*"""
)
_STATEMENT: Final = re.compile(
    rf"(?:\s|(?=[-/#])(?:{NOT_CODE}))*+((?:[\w\s,()]+|{NOT_CODE}|[^;])*+)"
)


def statements_in(script: str) -> list[str]:
    """Split a script that defines no routine, and drop the comments before each statement."""
    return list(filter(None, _STATEMENT.findall(script)))
