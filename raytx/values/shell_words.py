"""Quotes the values in the commands that raytx advises."""

import shlex


def shell_word(value: object) -> str:
    """Quote a value as one word for a POSIX shell.

    A message encloses its commands in backticks, so the word itself contains none.
    """
    return shlex.quote(str(value)).replace("`", "'\"$(printf '\\140')\"'")
