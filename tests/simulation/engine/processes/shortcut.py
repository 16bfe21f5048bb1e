"""The direct way from a shard to a service, as they have it when they share a process.

Its messages are neither lost nor doubled. They can still be delayed, and either end can crash or be
paused alone, which is more than can happen in one process.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from raytx.rpc.shortcuts import Receive
from raytx.testing.simulation.processes.process import (
    NetworkMessage,
    SimulatedCall,
    SimulatedProcess,
)


class SimulatedShortcut:
    """A `Shortcut` to the process that has a role. `observe` sees each answer before the shard."""

    def __init__(self, shard: SimulatedProcess, role: str, observe: Receive) -> None:
        self._shard = shard
        self._role = role
        self._observe = observe
        # The process that `is_open` has found.
        self._service = shard

    def is_open(self, session_id: str) -> bool:
        for process in self._shard.cluster.processes.values():
            if process.role == self._role and process.actor.has_session(session_id):
                self._service = process
                return True
        return False

    def send(self, payload: bytes, receive: Receive) -> None:
        accept = partial(self._accept, self._service, receive)
        self._post(self._shard, self._service, "commands", payload, accept)

    def _accept(self, service: SimulatedProcess, receive: Receive, request: NetworkMessage) -> None:
        def deliver(answer: NetworkMessage) -> None:
            self._observe(answer.body)
            receive(answer.body)

        def reply(answer: bytes) -> None:
            self._post(service, self._shard, "replies", answer, deliver)

        service.arrived(request)
        service.actor.accept(request.body, reply)

    def _post(
        self,
        source: SimulatedProcess,
        target: SimulatedProcess,
        name: str,
        body: bytes,
        receive: Callable[[NetworkMessage], None],
    ) -> None:
        # Nobody waits for this call, so its failure changes nothing.
        answered = self._shard.loop.create_future()
        answered.set_result(b"")
        call = SimulatedCall(self._shard, self._role, "exchange", answered)
        message = NetworkMessage(source, target, name, call, body, receive)
        # Send from a loop callback, because a task would swallow a simulated crash.
        source.loop.call_soon(source.cluster.send, message)
