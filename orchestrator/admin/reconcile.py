"""Lists what an operator must compare with each provider after a failover or restore."""

from collections.abc import Iterator, Mapping

import msgspec

from raytx.orchestrator.admin.deployed import open_log
from raytx.orchestrator.admin.forget import all_matches
from raytx.orchestrator.errors import ErrorCode
from raytx.orchestrator.runtime.app import App
from raytx.orchestrator.storage.place import Loss, Place
from raytx.orchestrator.transaction_log.queries import TransactionQuery, TransactionSummary
from raytx.orchestrator.wire.records import WHOLE_TRANSACTION, StoredTransaction
from raytx.orchestrator.wire.sends import OWN_SERVICE

# The services whose steps call other systems, by saga and version.
Providers = Mapping[tuple[str, int], list[str]]


class ParkedWork(msgspec.Struct, frozen=True):
    """A transaction, or one step after its decision, that a provider may have served already.

    `due_ms` is the earliest time at which that may have happened. The idempotency keys that the
    provider got begin with `provider_key`. It is None for work that has begun again under a new id,
    which the provider can only find by its time and content.
    """

    transaction: str
    key: str
    saga: str
    business_key: str
    labels: dict[str, str]
    step: str
    services: list[str]
    due_ms: int
    provider_key: str | None


class Reconciliation(msgspec.Struct, frozen=True):
    """The periods whose commits may be lost, the services with providers, and the parked work."""

    losses: list[Loss]
    services: list[str]
    parked: list[ParkedWork]


def reconciliation(place: Place, app: App | None) -> Reconciliation:
    """Read what must be compared. Without the app, the services of most work are unknown."""
    providers = _providers_of(app) if app else {}
    with open_log(place) as log:
        query = TransactionQuery(parked=True, code=ErrorCode.FAILOVER.value)
        parked = [
            work
            for summary in all_matches(log, query)
            if (stored := log.stored(summary.transaction))
            for work in _work_of(summary, stored, providers)
        ]
    services = {*(name for names in providers.values() for name in names)}
    services.update(name for work in parked for name in work.services)
    parked.sort(key=lambda work: (work.due_ms, work.key, work.step))
    return Reconciliation(place.losses(), sorted(services), parked)


def _providers_of(app: App) -> Providers:
    external = {(one.name, name) for one in app.services for name in one.external_operations()}
    return {
        (saga.name, saga.version): sorted(
            {
                operation[0]
                for operation, performs in saga.operations().items()
                if (performs or operation in external) and operation[0] != OWN_SERVICE
            }
        )
        for saga in app.sagas
    }


def _work_of(
    summary: TransactionSummary, stored: StoredTransaction, providers: Providers
) -> Iterator[ParkedWork]:
    begun = stored.begun
    for parked in (one for one in stored.parked if one.code == ErrorCode.FAILOVER):
        if parked.step == WHOLE_TRANSACTION:
            services = providers.get((begun.saga, begun.version), [])
            provider_key = None if begun.due_ms else f"{begun.transaction}-"
        else:
            services, provider_key = [parked.service], f"{begun.transaction}-{parked.step}-"
        names = begun.transaction, begun.key, begun.saga, summary.business_key, summary.labels
        yield ParkedWork(*names, parked.step, services, _due_ms(stored), provider_key)


def _due_ms(stored: StoredTransaction) -> int:
    if stored.decided is not None:
        return stored.decided.at_ms
    begun, stages = stored.begun, stored.flow.stages if stored.flow else []
    waits = [stage.wait for stage in stages if stage.wait is not None]
    slept_ms = [wait.since_ms if wait.event else wait.until_ms for wait in waits[-1:]]
    return begun.due_ms or max(begun.began_ms, begun.start_ms, *slept_ms)
