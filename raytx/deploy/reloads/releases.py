"""Remembers when each release was deployed, and which releases were rolled back."""

from collections.abc import Sequence
from typing import Final

from raytx.orchestrator.storage.place import Definitions, DeployedRelease

RELEASES_MAX: Final = 20


def following(
    before: Definitions | None, previous_code: str, new: Definitions, now_ms: int
) -> list[DeployedRelease]:
    """Return the history once `new` serves. A restart of the same code is no deploy."""
    latest = DeployedRelease(new.code, new.source, now_ms)
    if before is None or before.app != new.app:
        return [latest]
    history = before.releases
    if not history:
        # A record that a release up to 0.6.0 stored has no history.
        is_return = bool(previous_code) and new.code == previous_code and new.code != before.code
        source = new.source if before.source is None else before.source
        history = [DeployedRelease(new.code, new.source, deployed_ms=0)] if is_return else []
        history.append(DeployedRelease(before.code, source, deployed_ms=0))
    return (
        history if history[-1].identity == latest.identity else [*history, latest][-RELEASES_MAX:]
    )


def may_return_to(history: Sequence[DeployedRelease], release: DeployedRelease) -> bool:
    """Whether a release is neither running, nor was ever replaced by one that had preceded it."""
    lineage: list[tuple[str, str | None]] = []
    for identity in (one.identity for one in history):
        if identity not in lineage:
            lineage.append(identity)
            continue
        kept = lineage.index(identity) + 1
        if release.identity in lineage[kept:]:
            return False
        del lineage[kept:]
    return release.identity in lineage[:-1]
