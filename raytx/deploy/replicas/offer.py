"""Hands the lease of a replica that is stopping to a standby whose code fits.

As in a reload, the run holds its submits and its log, and says so in the record's `is_switching`.
A standby then checks its code against transactions that cannot change. If none accepts, the open
transactions run for a while, so that those in the way can end, and the offer is repeated.
"""

from collections.abc import Callable
from contextlib import suppress
from functools import partial

from msgspec.structs import replace

from raytx.deploy.check.obstacles import WAIT_S_MAX
from raytx.deploy.check.release_check import DeployClock
from raytx.deploy.databases.open_votes import await_callbacks, call_actors
from raytx.deploy.record import POLL_S
from raytx.deploy.reloads.handover import SHARD_S_MAX, OutgoingRun
from raytx.errors import IndefiniteError, unreachable_error
from raytx.rpc.transport import LOG_ACTOR, shard_actor
from raytx.storage.place import DeploymentRecord
from raytx.storage.postgres.lease import LEASE_S, Lease, read_lease
from raytx.storage.postgres.place import PostgresPlace

# How long an offer stands, and how long the transactions run between two offers.
OFFER_S = 1.0


class LeaseOffer(OutgoingRun):
    """`inside` is the record with the address at which this replica reaches its own gateway."""

    def __init__(
        self,
        place: PostgresPlace,
        lease: Lease,
        record: DeploymentRecord,
        clock: DeployClock,
        inside: DeploymentRecord | None = None,
    ) -> None:
        super().__init__(place, clock)
        self._url = place.url
        self._lease = lease
        self._record = record
        self._inside = inside or record

    def run(self) -> bool:
        """Return whether a standby has taken the lease."""
        until_s = self._clock.monotonic_s() + WAIT_S_MAX
        with suppress(IndefiniteError):
            while self._clock.monotonic_s() < until_s and self._place.count_standbys():
                self._offer()
                self._go_on()
                self._freeze_log(0)
                self._old_shards.freeze(None)
                self._clock.sleep(OFFER_S)
        return self._lease.is_lost

    def _offer(self) -> None:
        self._hold(partial(self._old_shards.renew, None))
        self._place.write_record(replace(self._record, is_switching=True))
        until_s = self._clock.monotonic_s() + OFFER_S
        with suppress(IndefiniteError):
            while self._clock.monotonic_s() < until_s and self._is_holder():
                self._clock.sleep(POLL_S)
        # This counts as a renewal, so a standby that has only read the offer cannot take it.
        self._place.write_record(self._record)

    def _is_holder(self) -> bool:
        return read_lease(self._url).holder == self._record.owner

    def _go_on(self) -> None:
        if not self._lease.is_current:
            raise unreachable_error("the lease is lost, or cannot be renewed")

    def _await_callbacks(self, keep_frozen: Callable[[], None], /) -> None:
        await_callbacks(self._inside, keep_frozen)

    def _freeze_old_shards(self, payload: bytes) -> None:
        shards = map(shard_actor, range(self._record.shards))
        call_actors(self._inside, shards, "freeze", payload, SHARD_S_MAX)

    def _try_freeze_log(self, lease_ms: int, timeout_s: float) -> bytes | None:
        limit_s = min(timeout_s, LEASE_S)
        return call_actors(self._inside, [LOG_ACTOR], "freeze", lease_ms, limit_s)[0]
