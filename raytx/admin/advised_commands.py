"""Completes the commands that advice has in backticks, so that they can be copied and run."""

import re
from typing import Final

from raytx.values.shell_words import shell_word

_COMMAND: Final = re.compile(r"`(raytx (?!test\b)[a-z][^`]*)`")
_QUOTED: Final = re.compile("'[^']*'|\"[^\"]*\"")
_FOR_TRANSACTION: Final = re.compile(r"`raytx (?:(show|retry|cancel) ID|(show))`")


def with_data(text: str, data: object) -> str:
    """Add `--data` to each command that needs it and lacks it."""

    def completed(found: re.Match[str]) -> str:
        has_data = " --data" in _QUOTED.sub("", found[1])
        return found[0] if has_data else f"`{found[1]} --data {shell_word(data)}`"

    return _COMMAND.sub(completed, text)


def with_transaction(text: str, transaction: str, step: str | None = None) -> str:
    """Fill in ID and STEP. An empty step is the whole transaction, and None an unknown step."""
    words = ["STEP"] if step is None else [shell_word(step)] if step else []
    resolve = " ".join(["raytx resolve", transaction, *words, "--reason 'done by hand'"])
    text = _FOR_TRANSACTION.sub(lambda found: f"`raytx {found[1] or found[2]} {transaction}`", text)
    return text.replace("`raytx resolve ID STEP`", f"`{resolve}`")
