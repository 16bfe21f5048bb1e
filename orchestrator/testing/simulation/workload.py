"""What a simulated cluster runs: an app, the saga under test, and the state to begin with."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Protocol

from raytx.orchestrator.core.records import Decided
from raytx.orchestrator.core.saga import Saga
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.testing.simulation.storage import JournalStores, Stores

if TYPE_CHECKING:
    from raytx.orchestrator.testing.simulation.cluster import SimulatedCluster


class InitialState(Protocol):
    """The durable state of a deployment without open transactions.

    Attributes:
        app: services and sagas.
        decisions: of the transactions in it.
        ended_ms: simulated time that has passed.
    """

    @property
    def app(self) -> App: ...

    @property
    def decisions(self) -> Mapping[str, Decided]: ...

    @property
    def ended_ms(self) -> int: ...

    def stores(self, cluster: SimulatedCluster) -> Stores:
        """Return stores for one cluster that begin with this state."""


@dataclass(frozen=True, slots=True)
class InitialJournals:
    """A state in journals.

    Attributes:
        entries: of each role's journal.
    """

    app: App
    entries: Mapping[str, Sequence[Any]]
    decisions: Mapping[str, Decided] = field(default_factory=dict)
    ended_ms: int = 0

    def stores(self, cluster: SimulatedCluster) -> Stores:
        """Return journals for one cluster that begin with these entries."""
        return JournalStores(cluster, self)


def empty_journals(app: App) -> InitialJournals:
    """Return the state before any transaction."""
    return InitialJournals(app, {"log": (), **{service.name: () for service in app.services}})


class Workload:
    """A saga of an app, with inputs to test it on.

    Args:
        app: services and sagas.
        saga: name of the saga under test; its `example` makes the inputs.

    Raises:
        DefiniteError: E_UNKNOWN_SAGA; E_SAGA_DEFINITION where it has no example, or one that does
            not fit.
    """

    def __init__(self, app: App, saga: str) -> None:
        self.app = app
        self.saga: Saga = app.saga(saga)
        self._payloads: dict[int, bytes] = {}
        self.payload(0)

    def payload(self, number: int) -> bytes:
        """Return the encoded n-th sample input, from 0."""
        found = self._payloads.get(number)
        if found is None:
            found = self._payloads[number] = self.saga.encode_input(self.saga.sample(number))
        return found
