"""The marketplace of docs/examples, to import or to copy with changes."""

from __future__ import annotations

from pathlib import Path

from manual import ROOT

FOLDER = ROOT / "docs" / "examples"
SOURCE = (FOLDER / "marketplace.py").read_text()


def write_copy(path: Path, old: str, new: str) -> int:
    """Write the example with one replacement, and return the number of the changed line."""
    assert SOURCE.count(old) == 1, old
    path.write_text(SOURCE.replace(old, new))
    return SOURCE[: SOURCE.index(old)].count("\n") + 1


def order(*, price_minor: int = 2_000, card: str = "plain", country: str = "GB", lot: int = 1):
    """An order from two sellers, each of whom charges `price_minor`."""
    baskets = [
        {"seller": "ada", "items": [f"lamp-{lot}", f"vase-{lot}"], "price_minor": price_minor},
        {"seller": "bob", "items": [f"desk-{lot}"], "price_minor": price_minor},
    ]
    return {"baskets": baskets, "card": card, "address": {"country": country}}
