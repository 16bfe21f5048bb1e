"""The card provider of this folder's shops. Its books are files in the folder `CHARGES`."""

import os
from pathlib import Path

from raytx import Call, Service


class CardFiles(Service):
    """Leaves a file for each distinct call, as a provider that honours idempotency keys."""

    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, order: int | str) -> None:
        _note(call, order, "authorized")

    async def commit_charge(self, call: Call, order: int | str, result: None) -> None:
        _note(call, order, "captured")

    async def rollback_charge(self, call: Call, order: int | str, result: None) -> None:
        _note(call, order, "voided")


def calls_in(folder: str) -> list[tuple[str, str, str]]:
    """Return the order, the reference and the kind of each call."""
    calls = []
    for path in Path(folder).iterdir():
        order, reference = path.stem.split()
        calls.append((order, reference, path.suffix.removeprefix(".")))
    return calls


def _note(call: Call, order: int | str, kind: str) -> None:
    Path(os.environ["CHARGES"], f"{order} {call.reference}.{kind}").touch()
