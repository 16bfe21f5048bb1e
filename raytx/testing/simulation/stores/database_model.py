"""How a model of PostgreSQL joins the simulator, to stand in for services' own databases.

An app's SQL cannot run on a model, so only raytx's own tests have one.
"""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple, Protocol


class Moment(NamedTuple):
    """A moment at which the deployment could be lost."""

    wall_ms: int
    # The number of requests that the provider had received.
    requests: int
    # Gives a restored cluster the databases as they were then.
    hand_to: Callable[[Any], None] = lambda _: None


class DatabaseModel(Protocol):
    def server(self, cluster: Any, name: str) -> Any:
        """Return the database server of a service."""

    def process(self, cluster: Any, role: str, number: int) -> Any:
        """Return the process of a `DatabaseService`, or of one of its workers."""

    def plan_faults(self, cluster: Any) -> None:
        """Add the databases' faults, checks and operator to a schedule."""

    def moments_from_now(self, cluster: Any, requests: Sequence[Any]) -> list[Moment]:
        """Return a list that grows whenever a vote is made or finished."""
