"""Matches the texts that follow an identity in a provider's records with a transaction's steps.

A handler may have put more text right after its reference, as in `charge_1042`. Only the steps that
the transaction asks for show where the name ends. A flow reveals them as it runs, so its finding
may have *open* entries, which end with `OPEN_END`.
"""

import re
from collections.abc import Collection, Iterable, Sequence
from typing import Final

OPEN_END: Final = "..."
# This is how raytx itself continues a name, for a replacement or a further call of an operation.
_OWN_SUFFIX: Final = re.compile(r"\.(r\d|\d(?!\d))")


def fitting_steps(
    texts: Iterable[str], steps: Collection[str], answered: Collection[str] = ()
) -> dict[str, list[str]]:
    """Return the steps that each text may stand for.

    A step that certainly has a shorter text fits no other. A step that the surviving log has
    `answered` needs no text, so it gives way to one that has the whole text as its name.
    """
    found: dict[str, list[str]] = {}
    free = set(steps)
    for text in sorted(texts, key=lambda text: (len(text), text)):
        names = sorted(step for step in free if fits(step, text))
        if text in names:
            names = [step for step in names if step == text or step not in answered]
        if len(names) == 1:
            free.remove(names[0])
        found[text] = names
    return found


def rivals_of(text: str, steps: Sequence[str], operations: Iterable[str]) -> list[str]:
    """Return the names that fit a text if there are several, given the `steps` that fit it.

    The lost run may have taken another path, so an operation with a longer name counts as well.
    """
    if len(steps) != 1:
        return list(steps)
    longer = {one for one in operations if len(one) > len(steps[0]) and fits(one, text)}
    return [*steps, *sorted(longer)] if longer else []


def fits(step: str, text: str) -> bool:
    return text.startswith(step) and not _OWN_SUFFIX.match(text, len(step))
