"""Records injected faults, and measures how long callers wait for the successor's first outcome."""

import itertools
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Container, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import NamedTuple

from raytx.checkers.list_append import SIDES
from raytx.loadgen.chaos.fault_plan import LEAVES_ALIVE, LOSES_DRIVER, FaultKind
from raytx.wire.ids import partition_of_key

NEEDED_BY_ORDERS = frozenset({"inventory", "payment", "shipping", "database"})
NEEDED_TO_COMMIT = NEEDED_BY_ORDERS | set(SIDES)
# If no outcome arrives within this time after a kill, the deployment is considered hung.
OUTCOME_S_MAX = 120.0


@dataclass(slots=True, eq=False)
class InjectedFault:
    """One fault of one process, injected at `at_ns` by the machine's monotonic clock.

    Attributes:
        actor: an actor's name, or one of driver, raylet, gcs_server, keeper and deployment.
        took_ms: the time until the first outcome that needed the successor, or None if there was no
            such outcome.
        waited: whether callers waited for this actor. Only then is an outcome expected.
        missed: whether the process was not found, or survived.
    """

    step: int
    kind: FaultKind
    actor: str
    at_ns: int
    took_ms: float | None = None
    missed: bool = False
    waited: bool = True

    @property
    def killed(self) -> bool:
        return not self.missed and self.kind not in LEAVES_ALIVE

    @property
    def hung(self) -> bool:
        return self.waited and not self.missed and self.took_ms is None

    @property
    def role(self) -> str:
        return "shard" if self.actor.startswith("shard-") else self.actor


class Kill(NamedTuple):
    number: int
    actor: str
    at_ns: int


class Load(ABC):
    """The interface through which faults control a load. Times use the monotonic clock."""

    def __init__(self) -> None:
        self._changed = threading.Condition()
        self._numbers = itertools.count(1)
        self._took_ms: dict[int, float] = {}
        self._placing = False
        self._ended = False

    def watch_recovery(self, actor: str, at_ns: int) -> int:
        """Watch for the first outcome after a kill; return an id to pass to `took_ms`."""
        kill = Kill(next(self._numbers), actor, at_ns)
        self._watch(kill)
        return kill.number

    def took_ms(self, number: int, limit_s: float) -> float | None:
        """Wait for the watched outcome; return None on a timeout or if the load has ended."""
        self._wait(lambda: number in self._took_ms, limit_s)
        return self._took_ms.get(number)

    @abstractmethod
    def ray_kill(self, actor: str) -> int:
        """Kill an actor with `ray.kill`; return the time in ns, or 0 if that failed."""

    def kill(self) -> bool:
        """Kill the driver if it is a separate process, and return whether it was running."""
        return False

    def start(self) -> None:
        """Start the driver again after a kill."""

    @abstractmethod
    def _watch(self, kill: Kill) -> None: ...

    def _wait(self, condition: Callable[[], bool], limit_s: float | None) -> None:
        with self._changed:
            self._changed.wait_for(lambda: condition() or self._ended, limit_s)

    @contextmanager
    def _changing(self) -> Iterator[None]:
        with self._changed:
            yield
            self._changed.notify_all()


def await_recoveries(
    load: Load, faults: Sequence[InjectedFault], on_recovery: Callable[[InjectedFault], None]
) -> None:
    waited = [fault for fault in faults if fault.waited]
    numbers = [
        load.watch_recovery("log" if fault.kind in LOSES_DRIVER else fault.actor, fault.at_ns)
        for fault in waited
    ]
    for number, fault in zip(numbers, waited, strict=True):
        fault.took_ms = load.took_ms(number, OUTCOME_S_MAX)
        on_recovery(fault)


def is_waited_for(actor: str) -> bool:
    return actor == "log" or actor.startswith("shard-") or actor in NEEDED_TO_COMMIT


class RecoveryTimer:
    """After each kill, finds the first outcome that involved the killed actor.

    Only orders submitted after the kill count. A shard is involved in the orders of its partitions,
    and the log is involved in all orders. A service that prepares is involved in the orders that
    committed. A service that only acts after the commit is not measured. `on_recovery` is called
    with the kill and the recovery time in milliseconds.
    """

    def __init__(self, shards: int, on_recovery: Callable[[Kill, float], None]) -> None:
        self._shards = shards
        self._on_recovery = on_recovery
        self._open: tuple[Kill, ...] = ()
        self._lock = threading.Lock()

    def add(self, kill: Kill) -> None:
        with self._lock:
            self._open = (*self._open, kill)

    def see(
        self,
        key: str,
        began_ns: int,
        ended_ns: int,
        *,
        committed: bool,
        services: Container[str] = NEEDED_TO_COMMIT,
    ) -> None:
        for kill in self._open:
            if began_ns > kill.at_ns and self._needs(
                kill.actor, key, services if committed else ()
            ):
                with self._lock:
                    is_first = kill in self._open
                    self._open = tuple(other for other in self._open if other != kill)
                if is_first:
                    self._on_recovery(kill, (ended_ns - kill.at_ns) / 1e6)

    def _needs(self, actor: str, key: str, services: Container[str]) -> bool:
        if actor.startswith("shard-"):
            return actor == f"shard-{partition_of_key(key) % self._shards}"
        return actor == "log" or actor in services
