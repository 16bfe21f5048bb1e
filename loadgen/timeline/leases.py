"""Keep the simulated failures of `--fault` on for a run whose length is not known in advance.

Each lease is a fault that the deployment ends by itself, so a load that is killed leaves none on.
A new lease begins some seconds before the last one ends.
"""

import threading
import time
import uuid
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from typing import Final

from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.connection.rehearsal import end_fault, start_fault
from raytx.errors import RaytxError
from raytx.loadgen.clients.measurements import NS
from raytx.loadgen.timeline.schedule import ScheduledFault
from raytx.rpc.transport import service_actor
from raytx.wire.timed_faults import FaultKind, TimedFault

LEASE_S: Final = 12.0
RENEW_S: Final = 8.0
RETRY_S: Final = 0.5
# A lease that begins this shortly before a fault of the timeline could arrive after it.
MARGIN_S: Final = 1.5


class Leases:
    """The failures of the whole run, by service. A fault of the `timeline` overrides them."""

    def __init__(
        self,
        deployment: Deployment,
        faults: Mapping[str, Mapping[str, float]],
        timeline: Sequence[ScheduledFault],
    ) -> None:
        self._deployment = deployment
        self._faults = faults
        self._overriding = [
            fault
            for fault in timeline
            if fault.kind is FaultKind.SIMULATED
            and fault.values.keys() & faults.get(fault.actor, {}).keys()
        ]
        # The leases that may still be on, with the monotonic times of their ends.
        self._held = deque[tuple[TimedFault, float]]()
        self._over = threading.Event()
        # The first reason for which a lease could not be renewed in time.
        self.problem = ""

    @contextmanager
    def held(self) -> Iterator[None]:
        """Switch the failures on, or raise. A long block must also enter `renewing`."""
        try:
            self._renew(overridden=())
            yield
        finally:
            for lease, _ in self._held:
                # If the deployment is out of reach, the lease runs out.
                with suppress(RaytxError):
                    end_fault(self._deployment, lease)

    @contextmanager
    def renewing(self, begin_ns: int) -> Iterator[None]:
        """Renew the leases during a block. The timeline counts from `begin_ns`."""
        thread = threading.Thread(
            target=self._keep, args=[begin_ns], name="raytx-leases", daemon=True
        )
        thread.start()
        try:
            yield
        finally:
            self._over.set()
            thread.join()

    def _keep(self, begin_ns: int) -> None:
        def now_s() -> float:
            return (time.perf_counter_ns() - begin_ns) / NS

        renewed_s = now_s()
        pause_s = RENEW_S
        while self._faults:
            ends_s = (fault.end_s - now_s() for fault in self._overriding)
            if self._over.wait(min([pause_s, *(left_s for left_s in ends_s if left_s > 0)])):
                return
            at_s = now_s()
            on = [one for one in self._overriding if one.begin_s - MARGIN_S <= at_s < one.end_s]
            try:
                self._renew(overridden=on)
            except RaytxError as error:
                pause_s = RETRY_S
                if now_s() - renewed_s > LEASE_S:
                    self.problem = self.problem or error.message
            else:
                pause_s = RENEW_S
                renewed_s = at_s

    def _renew(self, overridden: Sequence[ScheduledFault]) -> None:
        """The newest fault wins, so leave out the failures that the timeline sets at present."""
        while self._held and self._held[0][1] < time.monotonic():
            self._held.popleft()
        for service, values in self._faults.items():
            taken = {name for one in overridden if one.actor == service for name in one.values}
            own = {name: value for name, value in values.items() if name not in taken}
            lease = TimedFault(uuid.uuid4().hex, service_actor(service), FaultKind.SIMULATED, own)
            # Note the lease first, because a start that fails may have taken effect.
            self._held.append((lease, time.monotonic() + 2 * LEASE_S))
            start_fault(self._deployment, lease, LEASE_S)
