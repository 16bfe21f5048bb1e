"""The apps of earlier releases' data, and what must survive when it is opened."""

from __future__ import annotations

from typing import Any

# The apps for these directories. The other directories record their own app.
APPS = {"library": "release.lending:app", "hotel": "release.hotel:app"}
LASTING = (
    "transaction",
    "key",
    "saga",
    "version",
    "business_key",
    "began_ms",
    "deadline_ms",
    "state",
    "code",
)


def lost(before: Any, now: Any, where: str = "") -> list[str]:
    """Values of `before` that are gone or changed; new ones are ignored."""
    if isinstance(before, dict) and isinstance(now, dict):
        return [
            text
            for name, value in before.items()
            for text in (
                lost(value, now[name], f"{where}/{name}")
                if name in now
                else [f"{where}/{name} is gone"]
            )
        ]
    if isinstance(before, list) and isinstance(now, list) and len(before) == len(now):
        return [
            text
            for at, pair in enumerate(zip(before, now, strict=True))
            for text in lost(*pair, f"{where}/{at}")
        ]
    return [] if before == now else [f"{where}: {before!r} became {now!r}"]


def lasting(found: dict[str, Any]) -> list[dict[str, Any]]:
    """The fields of transactions that do not depend on time or on the number of attempts."""
    return [{name: row[name] for name in LASTING} for row in found["transactions"]]
