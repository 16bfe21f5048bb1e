"""How the services' own databases join the simulator.

An app's SQL runs on real scratch databases. raytx's own tests have a model of PostgreSQL instead,
which is faster and has more faults.
"""

from abc import ABC, abstractmethod
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, NamedTuple, Protocol

from raytx.application.participant import ServiceAudit


class Moment(NamedTuple):
    """A moment at which the deployment could be lost."""

    wall_ms: int
    # The number of requests that the provider had received.
    requests: int
    # Gives a restored cluster the databases as they were then.
    hand_to: Callable[[Any], None] = lambda _: None


class ReadableDatabase(ABC):
    """A server in the simulator whose contents the app's audit and invariants can read."""

    @abstractmethod
    def audit(self) -> ServiceAudit:
        """Run the service's own audit."""

    @abstractmethod
    def violations(self) -> list[str]:
        """Describe what that audit finds, unless it has rejected the initial rows too."""

    @abstractmethod
    def reading(self) -> AbstractContextManager[None]:
        """Connect for `reader` in advance, and lead a `DjangoService`'s models here."""

    @abstractmethod
    def reader(self, kind: type | None) -> Any:
        """See `FinalState.database`."""

    @abstractmethod
    def keep(self) -> None:
        """Stay readable after later runs."""

    @abstractmethod
    def states_of(self, transaction: str) -> dict[str, str]:
        """Return the latest answer to each step: "PREPARED", "REFUSED" or "COMMITTED"."""


class DatabaseModel(Protocol):
    def server(self, cluster: Any, name: str) -> Any:
        """Return the database server of a service."""

    def process(self, cluster: Any, role: str, number: int) -> Any:
        """Return the process of a `DatabaseService`, or of one of its workers."""

    def plan_faults(self, cluster: Any) -> None:
        """Add the databases' faults, checks and operator to a schedule."""

    def moments_from_now(self, cluster: Any, requests: Sequence[Any]) -> list[Moment]:
        """Return a list that grows whenever a vote is made or finished."""
