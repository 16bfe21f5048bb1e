"""What an invariant or a test can read once a simulated run has ended."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from pydantic import BaseModel

from raytx.definitions.definition import Definition
from raytx.definitions.flow import Flow
from raytx.errors import DefiniteError, ErrorCode, invalid_input
from raytx.testing.fakes import is_fake, was_left_out
from raytx.testing.outside import Amount, ProviderBooks
from raytx.testing.simulation.stores.database_model import ReadableDatabase
from raytx.values.boxes import unboxed
from raytx.wire.records import Begun, Decision

if TYPE_CHECKING:
    from raytx.testing.simulation.clusters.cluster import SimulatedCluster


class AbsentServiceError(DefiniteError):
    """The run has replaced or left out a service, so an invariant that reads it says nothing."""


class FinalState:
    """The data of an app once its orders have ended. Each of its `invariants` receives this."""

    def __init__(self, cluster: SimulatedCluster) -> None:
        self._cluster = cluster

    @overload
    def database(self, service: str) -> Any: ...

    @overload
    def database[T](self, service: str, kind: type[T]) -> T: ...

    def database(self, service: str, kind: type | None = None) -> Any:
        """Return a read-only connection to the scratch database of a `DatabaseService`.

        Args:
            service: the service's name.
            kind: SQLAlchemy's `Session` or `Connection`, or the `Connection` of psycopg or PyMySQL.
                By default, you get the kind that the service's handlers take, without `async`.

        Note:
            In an invariant, the models of a `DjangoService` read its scratch database too.
        """
        found = self._service(service)
        database = self._cluster.databases.get(service)
        if isinstance(database, ReadableDatabase):
            return database.reader(kind)
        if is_fake(found):
            raise AbsentServiceError(ErrorCode.INVALID_INPUT, f"a fake replaces {service!r}")
        raise invalid_input(f"service: {service!r} is no DatabaseService: use stored({service!r})")

    def stored(self, service: str) -> dict[str, Any]:
        """Return the keys and values of a service's state."""
        self._service(service)
        if isinstance(self._cluster.databases.get(service), ReadableDatabase):
            raise invalid_input(f"service: {service!r} has no state: use database({service!r})")
        return self._cluster.stores.read_state(service)

    def totals(self, service: str) -> dict[str, int]:
        """Return the totals of a service's own audit."""
        self._service(service)
        database = self._cluster.databases.get(service)
        if isinstance(database, ReadableDatabase):
            return database.audit().totals
        return self._cluster.stores.read_service(service).audit().totals

    def provider_books(self, service: str) -> ProviderBooks:
        """Return the records of a service's fake provider, such as the mails in their `state`."""
        self._service(service)
        return self._cluster.outside.books[service]

    def captured(self, service: str) -> Amount:
        """Return the sum that a service's fake provider has captured, less its refunds.

        Raises:
            DefiniteError: E_INVALID_INPUT if the fake has given `provider_books` no amount.
        """
        self._service(service)
        total: Amount = 0
        for hold in self._cluster.outside.books[service].holds.values():
            if not hold.was_captured:
                continue
            if hold.amount is None:
                raise invalid_input(
                    f"service: the fake provider of {service!r} records no amounts: call "
                    "provider_books().hold(name, idempotency_key, amount=...)"
                )
            total += hold.amount
        return total

    @overload
    def committed[InputT: BaseModel](self, flow: Flow[InputT, Any]) -> list[InputT]: ...

    @overload
    def committed(self, flow: Definition | str) -> list[Any]: ...

    def committed(self, flow: Definition | str) -> list[Any]:
        """Return the inputs of a flow's committed transactions, including those of the opening."""
        cluster = self._cluster
        name = cluster.app.flow_named(flow if isinstance(flow, str) else flow.name).name
        commits = {txn for txn, one in cluster.decisions.items() if one.decision is Decision.COMMIT}
        records = (stored.record for stored in cluster.stores.whole_log())
        begun = {one.transaction: one for one in records if isinstance(one, Begun)}
        return [
            unboxed(cluster.app.flow_named(name, one.version).decode_input(one.input))
            for txn, one in begun.items()
            if one.flow == name and txn in commits
        ]

    def _service(self, name: str) -> object:
        app = self._cluster.app
        if name in app.by_service:
            return app.by_service[name]
        problem = f"service: there is no {name!r}; choose from {', '.join(app.by_service)}"
        if was_left_out(name):
            raise AbsentServiceError(ErrorCode.INVALID_INPUT, f"{name!r} is left out of this run")
        raise invalid_input(problem)
