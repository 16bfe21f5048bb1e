"""Keeps the faults that a script has switched, so that they outlast a kill and a reload.

The stored value names the deployment's start. A later start therefore ignores it.
"""

from typing import Final

import msgspec

from raytx.actors.runtime.stored_state.store import Store
from raytx.definitions.settings import FaultSettings
from raytx.wire.runs import of_start

_SWITCHED_FAULTS: Final = "switched_faults"


def save_faults(store: Store, run: str, faults: FaultSettings) -> None:
    store.save_meta(_SWITCHED_FAULTS, msgspec.msgpack.encode((of_start(run), faults.pack())))


def saved_faults(store: Store, run: str) -> FaultSettings | None:
    """Return the faults that were last switched since the start of this run, if any."""
    if (stored := store.tables.meta(_SWITCHED_FAULTS)) is None:
        return None
    start, packed = msgspec.msgpack.decode(stored, type=tuple[str, bytes])
    return FaultSettings.unpack(packed) if start == of_start(run) else None
