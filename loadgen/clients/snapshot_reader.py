"""Record snapshots of the services' databases while the deployment runs.

The reader records the stock and money that are currently held, and follows each held order until
the order is settled or gone. `raytx.loadgen.checker` later checks that a reader was allowed to see
every recorded state.
"""

import random
import threading
import time
from collections import Counter
from collections.abc import Mapping
from contextlib import closing
from pathlib import Path
from typing import Any, Final, NamedTuple, Self, cast

from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.application.app import App
from raytx.application.participant import LedgerRow
from raytx.errors import DefiniteError
from raytx.loadgen.clients.history import HistoryWriter
from raytx.storage.engines import place_at

PAUSE_S: Final = 0.02
# Reading takes at most this fraction of the time, to leave the processors to the deployment.
SHARE: Final = 0.1
# The maximum number of SKUs or accounts per read.
NAMES_MAX: Final = 8
# The maximum number of orders followed at a time at each service.
ORDERS_MAX: Final = 64
# The number of times an order is read again after its hold is gone.
LOOKS_AFTER: Final = 5
SETTLED: Final = "SETTLED"
HELD: Final = "HELD"
ABSENT: Final = ""
# The operation of each service that places a hold at prepare.
HOLDS: Final = {"inventory": "reserve", "payment": "authorize", "shipping": "create"}
_ORDER_KEYS: Final = {"inventory": "order", "payment": "payment", "shipping": "shipment"}


class Balance(NamedTuple):
    """The units of one SKU, or the minor units of one account."""

    on_hand: int
    held: int
    sold: int
    returned: int
    received: int

    @classmethod
    def of_payment(cls, account: Mapping[str, Any]) -> Self:
        names = ("balance", "held", "captured", "refunded", "deposited")
        return cls._make(account[f"{name}_minor"] for name in names)


class Seen(NamedTuple):
    """The contents of one snapshot; see `history.Read`."""

    held: dict[str, dict[str, int]]
    books: dict[str, dict[str, int]]
    phases: dict[str, str]


class View:
    """Reads the snapshots of one service and remembers the orders that it follows."""

    def __init__(self, service: str, seed: int = 1) -> None:
        self._service = service
        self._key = _ORDER_KEYS[service]
        self._random = random.Random(seed)
        # The number of reads that remain for each followed order.
        self._followed: dict[str, int] = {}

    def look(self, snapshot: StoreReader) -> Seen:
        rows = [row for row in snapshot.held() if row.operation == HOLDS[self._service]]
        units = {row.transaction: units_of(self._service, row) for row in rows}
        names = sorted({name for held in units.values() for name in held})
        chosen = set(self._random.sample(names, min(NAMES_MAX, len(names))))
        held = {
            transaction: shown
            for transaction, all_held in units.items()
            if (shown := {name: amount for name, amount in all_held.items() if name in chosen})
        }
        state = snapshot.state()
        books = {name: _balance(self._service, state, name)._asdict() for name in sorted(chosen)}
        for row in rows:
            if len(self._followed) < ORDERS_MAX:
                self._followed.setdefault(row.request["order_id"], LOOKS_AFTER)
        phases = {order: _phase(state.get(f"{self._key}/{order}")) for order in self._followed}
        for order, phase in phases.items():
            if phase != HELD:
                self._followed[order] -= 1
            if not self._followed[order]:
                del self._followed[order]
        return Seen(held, books, phases)


class SnapshotWatcher:
    """A context manager that reads snapshots of every service on a background thread.

    The thread pauses for at least `pause_s` between rounds.
    """

    def __init__(
        self, data_dir: Path, app: App, history: HistoryWriter, *, pause_s: float = PAUSE_S
    ) -> None:
        self._place = place_at(data_dir)
        self._app = app
        self._history = history
        self._pause_s = pause_s
        self._views = {name: View(name) for name in HOLDS if name in app.by_service}
        self._failure: Exception | None = None
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._run, name="raytx-watcher", daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(self, _kind: object, error: BaseException | None, _trace: object) -> None:
        self._stop.set()
        self._thread.join()
        if self._failure is not None and error is None:
            # Report the reader's failure, because the isolation check would pass vacuously without
            # reads.
            raise self._failure

    def _run(self) -> None:
        pause_s = self._pause_s
        try:
            while not self._stop.wait(pause_s):
                began_s = time.thread_time()
                for service, view in self._views.items():
                    self._look(service, view)
                pause_s = max(self._pause_s, (time.thread_time() - began_s) / SHARE)
        except Exception as error:  # noqa: BLE001 - `__exit__` raises it
            self._failure = error

    def _look(self, service: str, view: View) -> None:
        try:
            reader = self._app.by_service[service].reader(self._place.read_service(service))
        except DefiniteError:
            # The database is temporarily unreadable, for example because its owner was killed
            # during a checkpoint. The next round tries again.
            return
        with closing(reader):
            seen = view.look(cast("StoreReader", reader))
        if any(seen):
            self._history.read(service, **seen._asdict())


def units_of(service: str, row: LedgerRow) -> Counter[str]:
    """Return the units by SKU, or the minor units by account, that a shop's ledger row moves."""
    request = row.request
    units = Counter[str]()
    if service == "payment":
        for line in request.get("lines", [request]):
            units[line["account"]] += line["amount_minor"]
    elif row.operation == "receive":
        for line in request["lines"]:
            units[line["sku"]] += line["quantity"]
    elif service == "inventory" and request.get("to_stock", True):
        for sku, quantity in request["lines"]:
            units[sku] += quantity
    return units


def _balance(service: str, state: Mapping[str, Any], name: str) -> Balance:
    if service == "payment":
        return Balance.of_payment(state[f"account/{name}"])
    return Balance._make(state[f"sku/{name}"])


def _phase(record: Any) -> str:
    if record is None:
        return ABSENT
    # Inventory stores a string during the hold, and afterwards a record without a phase.
    phase = record if isinstance(record, str) else record.get("phase")
    return HELD if phase in ("RESERVED", "HELD", "CREATED") else SETTLED
