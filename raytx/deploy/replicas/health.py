"""What a replica tells its probes, and when it gives up on its actors."""

from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from typing import Final

from raytx.errors import RaytxError
from raytx.storage.place import Place, ReplicaRole
from raytx.wire.statuses import ActorStatus

# These limits do not grow with the load, because rows may be locked meanwhile.
ACTORS_LOOK_S: Final = 3.0
SILENT_LOOKS_MAX: Final = 5


def readiness(role: ReplicaRole, *, has_database: bool, why: str = "") -> tuple[bool, str]:
    """Answer `/ready`. A standby is ready too, or a rollout would never end.

    `why` explains an unfit replica whose code is not to blame.
    """
    if role is ReplicaRole.UNFIT:
        return False, f"unfit: {why or 'this code cannot take over'}; see the log"
    if role in (ReplicaRole.STARTING, ReplicaRole.STOPPING):
        return False, role
    return (True, role) if has_database else (False, "the database does not answer")


def describe_starved(services: Iterable[str]) -> str:
    return f"no flow of {', '.join(services)} can run, because no database connection is free"


class SilentActors:
    def __init__(self, place: Place) -> None:
        self._place = place
        self._missed = Counter[str]()

    def reason_to_exit(self, statuses: Iterable[ActorStatus], *, has_lease: bool) -> str:
        """Count one look at the actors. The active replica gives up only if a standby is ready."""
        silent = (one.name for one in statuses if one.state in ("unreachable", "failed"))
        self._missed = Counter({name: self._missed[name] + 1 for name in silent})
        lost = [name for name, looks in self._missed.items() if looks >= SILENT_LOOKS_MAX]
        with suppress(RaytxError):
            if lost and (not has_lease or self._place.count_standbys()):
                return f"{lost[0]} has not answered for {SILENT_LOOKS_MAX * ACTORS_LOOK_S:g} s"
        return ""
