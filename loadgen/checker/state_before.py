"""Read the state of the services before a run.

The app may have had other rules when that state was made.
"""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Final, NamedTuple

from raytx.actors.runtime.state import encode_value
from raytx.loadgen.checker.snapshots import LedgerView
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.engines import place_at


class StateBefore(NamedTuple):
    """State of one service before a run.

    Attributes:
        state: encoded values by key.
        rows: state of each ledger row, by (transaction, step).
    """

    state: Mapping[str, bytes]
    rows: Mapping[tuple[str, str], str]


EMPTY_STATE: Final = StateBefore({}, {})
# All services without rows before the run
NO_STATES: Final[Mapping[str, StateBefore]] = {}


def read_state_before(data_dir: Path, app: App, rows_max: int) -> dict[str, StateBefore]:
    """Return the state of services that have ledger rows, by name.

    Those with more rows than can be replayed are left out.

    Args:
        data_dir: data directory of the deployment.
        app: the app that runs on it.
        rows_max: see `Limits.replay_rows_max`.

    Raises:
        DefiniteError: E_STORE_REFUSED when a database cannot be read.
    """
    found: dict[str, StateBefore] = {}
    for name, service in app.by_service.items():
        with closing(service.reader(place_at(data_dir).read_service(name))) as reader:
            earlier = _read(reader, rows_max) if isinstance(reader, LedgerView) else None
        if earlier is not None and earlier.rows:
            found[name] = earlier
    return found


def _read(ledger: LedgerView, rows_max: int) -> StateBefore | None:
    rows: dict[tuple[str, str], str] = {}
    for row in ledger.rows():
        rows[row.transaction, row.step] = row.state
        if len(rows) > rows_max:
            return None
    return StateBefore(
        {key: encode_value(key, value) for key, value in ledger.state().items()}, rows
    )
