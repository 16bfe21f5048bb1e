"""Simulated callers on the production `Connection`: they submit, cancel and act as operators."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Coroutine, Sequence
from contextlib import suppress
from functools import partial
from typing import Any

import msgspec

from raytx.actors.runtime.handlers.operation import Refused
from raytx.checkers.serial_replay import QueryAnswer, TakenSnapshot
from raytx.client.connection import Connection, Request
from raytx.client.handle import Handle
from raytx.client.query_sender import SnapshotQuery
from raytx.client.sent_keys import SentKeys
from raytx.orchestrator.definitions.saga import decode_plain
from raytx.orchestrator.errors import DefiniteError, ErrorCode, IndefiniteError, RaytxError
from raytx.orchestrator.rpc.transport import call_until_answered, shard_actor
from raytx.orchestrator.wire.erasure import ForgetReply, ForgetRequest, ForgetStatus
from raytx.orchestrator.wire.messages import (
    ActKind,
    ActRequest,
    CancelRequest,
    LookupRequest,
    OutcomeMessage,
    OutcomeStatus,
    SignalRequest,
    SubmitRequest,
)
from raytx.orchestrator.wire.records import Act, encode
from raytx.testing.simulation.observers.calm_phase import OUTCOMES, REQUESTS
from raytx.testing.simulation.observers.guarantees import Guarantee
from raytx.testing.simulation.processes.process import Ports, SimulatedProcess
from raytx.testing.simulation.workload import NO_ARGUMENTS, Answer, Signal, Submit, TimedSnapshot

RETRY_S = 0.7
SNAPSHOT_TIMEOUT_S = 120.0
# These refusals depend on the moment at which a submit arrives, so another copy may succeed.
_PASSING = (
    ErrorCode.OVERLOADED,
    ErrorCode.DRAINING,
    ErrorCode.UNAVAILABLE,
    ErrorCode.DISK_FULL,
    ErrorCode.UNKNOWN_SAGA,
)
# A migration fails or does not fit the state, or the disk has no room for it.
_MIGRATION_ERRORS = (ErrorCode.CONFIG, ErrorCode.DATA_DIR)


class SimulatedClient(SimulatedProcess):
    """One process with several callers."""

    # Callers that have no answer yet, and those among them that follow a submit's progress.
    waiting = 0
    following = 0
    acting = 0

    def boot(self) -> None:
        # By request number, how many more copies of a submit were sent than were answered.
        self._unanswered = Counter[int]()
        self.connection = Connection(
            self.cluster.shards,
            lambda shard: Ports(self)(shard_actor(shard), "exchange"),
            service_port=lambda service: Ports(self)(service, "query"),
            position_port=Ports(self)("log", "position"),
            loop=self.loop,
            name=self.name,
            waiting_max=self._waiting_max,
        )
        sent_keys = self.connection.sent_keys = SentKeys(self.loop.time, self.wall_ms)
        self.cluster.sent_keys.append(sent_keys)
        for key, at_ms in self.cluster.first_sends_ms.items():
            age_s = (self.wall_ms() - at_ms) / 1_000
            first = self.loop.time() - age_s, at_ms, 0
            sent_keys._remember(key, first)  # noqa: SLF001 - the callers outlive their cluster

    @property
    def _waiting_max(self) -> int:
        return self.cluster.shards * self.cluster.options.open_max

    async def call(self, role: str, method: str, payload: Any) -> bytes:
        if method != "exchange":
            return await super().call(role, method, payload)
        self._unanswered.update(submit.number for submit in REQUESTS.decode(payload).submits)
        answer = await super().call(role, method, payload)
        self._unanswered.subtract(outcome.number for outcome in OUTCOMES.decode(answer).outcomes)
        return answer

    def follow(self) -> None:
        """Reconnect to the deployment's new run, as a client does after a reload."""
        self.run = self.cluster.run
        self.loop.run(self.connection.move, self.cluster.shards, self._waiting_max)

    def drain(self, lease_ms: int) -> None:
        self.loop.run(self.loop.create_task, self._call_shards("drain", lease_ms))

    def dying(self, _when: str) -> None:
        if self.waiting:
            self.cluster.coverage.fire("caller_crash")

    def submit(
        self, saga: str, key: str, payload: bytes, deadline_ms: int, start_ms: int = 0
    ) -> None:
        self._begin(
            lambda number: SubmitRequest(number, key, saga, payload, deadline_ms, start_ms=start_ms)
        )

    def signal(self, signal: Signal) -> None:
        self._start(self._signal(signal))

    def snapshot(self, queries: Sequence[SnapshotQuery]) -> None:
        self._start(self._snapshot(queries))

    def cancel(self, key: str) -> None:
        self._begin(lambda number: CancelRequest(number, key))

    def look_up(self, key: str) -> None:
        self._begin(lambda number: LookupRequest(number, key))

    def act(
        self,
        kind: ActKind,
        transaction: str,
        step: str,
        who: str,
        reason: str,
        *,
        served: tuple[str, ...] | None = None,
        include: tuple[str, ...] = (),
        result: bytes = b"",
    ) -> None:
        at_ms = self.wall_ms()
        self.acting += 1
        self._begin(
            lambda number: ActRequest(
                number, kind, transaction, who, reason, at_ms, step, served, include, result=result
            )
        )

    def pause(self, act: Act) -> None:
        """Pause or resume as an operator: first in the log, then in every shard."""
        self.loop.run(self.loop.create_task, self._pause(act))

    def forget(self, request: ForgetRequest) -> None:
        self._start(self._forget(request))

    async def _forget(self, request: ForgetRequest) -> None:
        call = partial(self.call, "log", "forget", encode(request))
        reply = msgspec.msgpack.decode(await call_until_answered(call, RETRY_S), type=ForgetReply)
        statuses = zip(request.transactions, reply.statuses, strict=False)
        stored = {txn for txn, status in statuses if status is ForgetStatus.STORED}
        self.cluster.note("erased", " ".join(sorted(stored)))
        self.cluster.erasures.promised |= stored

    async def _pause(self, act: Act) -> None:
        await call_until_answered(partial(self.call, "log", "pause", encode(act)), RETRY_S)
        # A shard that misses this call learns of the pause from its next append.
        await self._call_shards("learn", b"")

    async def _call_shards(self, method: str, payload: Any) -> None:
        for shard in range(self.cluster.shards):
            with suppress(IndefiniteError):
                await self.call(shard_actor(shard), method, payload)

    def _start(self, caller: Coroutine[Any, Any, None]) -> None:
        """Run a caller. The cluster is not at rest until the caller has finished."""

        def ended(task: asyncio.Task[None]) -> None:
            self.waiting -= 1
            task.result()

        self.waiting += 1
        self.loop.run(lambda: self.loop.create_task(caller).add_done_callback(ended))

    async def _signal(self, signal: Signal) -> None:
        code = None
        while code is None:
            try:
                await self.connection.follower.signal(
                    lambda number: SignalRequest(number, "", *signal, sender=self.name)
                )
                code = ""
            except DefiniteError as error:
                code = error.code
            except IndefiniteError:
                await asyncio.sleep(RETRY_S)
        self.cluster.note("signalled", f"{signal[:3]} {code or 'accepted'}")
        self.cluster.signals.append((signal, code))

    def _are_refusals_excused(self) -> bool:
        """Whether services have refused to serve, but only as zombies or over a migration."""
        refused = [one for one in self.cluster.all_processes if one.refusal_code is not None]
        return bool(refused) and all(
            process.is_superseded or process.refusal_code in _MIGRATION_ERRORS
            for process in refused
        )

    async def _snapshot(self, queries: Sequence[SnapshotQuery]) -> None:
        cluster = self.cluster
        began = len(self.cluster.trace)
        asked = {f"{number}: {query.service}": query for number, query in enumerate(queries)}
        try:
            found = await self.connection.snapshot(asked, SNAPSHOT_TIMEOUT_S)
        except IndefiniteError as error:
            # Faults last a few seconds, so there was time for many undisturbed attempts.
            cluster.violation(Guarantee.LIVE, f"a snapshot fails after the last fault: {error}")
        except DefiniteError as error:
            if error.code == ErrorCode.STORE_REFUSED and self._are_refusals_excused():
                return
            # A query may raise because its arguments are generated. Any other error is a bug in the
            # snapshot.
            if not any(
                f"query_{query.name}: " in error.message and query.request != NO_ARGUMENTS
                for query in queries
            ):
                cluster.violation(Guarantee.NO_BUG, f"a snapshot fails: {error}")
            return
        answers = [
            QueryAnswer(service, name, decode_plain(request), answer=None, code=answer.code)
            if isinstance(answer, Refused)
            else QueryAnswer(service, name, decode_plain(request), answer)
            for (service, name, request, _), answer in zip(queries, found.values(), strict=True)
        ]
        cluster.note("snapshot", f"at position {found.position}")
        taken = TakenSnapshot(found.position, answers)
        cluster.snapshots.append(TimedSnapshot(began, len(cluster.trace), taken))

    async def _follow(self, handle: Handle) -> None:
        """Call the handle's `accepted`, `waiting` and `applied`, and check their answers."""
        cluster = self.cluster
        with suppress(RaytxError):
            transaction = await handle.accepted()
            begun = cluster.stores.read_log().transactions.get(transaction)
            if begun is None and transaction not in cluster.decisions:
                cluster.violation(
                    Guarantee.KEPT, f"{transaction} is reported as accepted, but is not durable"
                )
            await handle.waiting()
            await handle.applied()
            cluster.check_applied(transaction)
        self.following -= 1

    def _begin(self, make: Callable[[int], Request]) -> None:
        self.waiting += 1
        if self.cluster.calm is not None:
            self.cluster.calm.asked()
        self.loop.run(self._ask, make)

    def _ask(self, make: Callable[[int], Request]) -> None:
        cluster = self.cluster
        request = make(0)
        if isinstance(request, SubmitRequest):
            cluster.submits.append(
                Submit(request.key, request.saga, request.input, len(cluster.trace))
            )
        wait_ms = cluster.options.wait_ms
        known = self._logged(request)
        handle = self.connection.request("", make, lambda handle: handle, wait_ms=wait_ms)
        if (
            isinstance(request, SubmitRequest)
            and cluster.calm is None
            and cluster.rng.hits("follow", cluster.options.lookup / 2)
        ):
            self.following += 1
            self._start(self._follow(handle))
        # Run the callback on the loop, because a handle swallows the errors of its callbacks.
        handle.add_done_callback(lambda done: self.loop.call_soon(self._settled, make, done, known))

    def _logged(self, request: Request) -> str:
        """Return the transaction that the log has for the key of a cancel or lookup, or ""."""
        log = self.cluster.served_log()
        if log is None or not isinstance(request, CancelRequest | LookupRequest):
            return ""
        stored = log.by_key(request.key)
        return stored.begun.transaction if stored else ""

    def _check_unknown(self, known: str) -> None:
        if known and known in self.cluster.stores.read_log().transactions:
            self.cluster.violation(
                Guarantee.KEPT, f"{known} is in the log, but its key is reported as unknown"
            )

    def _check_definite(self, message: OutcomeMessage) -> None:
        is_passing = message.status is OutcomeStatus.REJECTED and message.code in _PASSING
        if is_passing and self._unanswered[message.number] > 0:
            text = f"a caller gets a definite {message.code}, but a copy of its submit may succeed"
            self.cluster.violation(Guarantee.KEPT, text)

    def _settled(self, make: Callable[[int], Request], handle: Handle, known: str) -> None:
        """Record the caller's answer, or retry after an indefinite error."""
        request = make(handle.number)
        try:
            message = _as_message(handle)
        except IndefiniteError as error:
            if error.code == ErrorCode.UNKNOWN:
                self._check_unknown(known)
                # Do not retry. The transaction was purged between two polls, so a retry with the
                # same key would begin a new transaction.
                self.waiting -= 1
                if isinstance(request, ActRequest):
                    self.acting -= 1
            else:
                self.loop.call_later(RETRY_S, self._ask, make)
            return
        self._check_definite(message)
        if message.code == ErrorCode.UNKNOWN:
            self._check_unknown(known)
        self.waiting -= 1
        if isinstance(request, ActRequest):
            self.acting -= 1
        if self.cluster.calm is not None:
            self.cluster.calm.answered()
        self._note_attempt(request, message)
        if isinstance(request, SubmitRequest):
            ended = len(self.cluster.trace)
            self.cluster.record_answer(
                Answer(request.key, request.input, message, cancel=False, ended=ended)
            )
        elif isinstance(request, CancelRequest | LookupRequest):
            self.cluster.record_answer(Answer(request.key, input=b"", outcome=message, cancel=True))

    def _note_attempt(self, request: Request, message: OutcomeMessage) -> None:
        """Keep the answers that decide whether a key may get a new attempt."""
        kind = request.kind if isinstance(request, ActRequest) else None
        is_cancel = kind is ActKind.CANCEL or isinstance(request, CancelRequest)
        if is_cancel and message.status is OutcomeStatus.ABORTED:
            self.cluster.withdrawn.add(message.transaction)
        elif kind is ActKind.REDRIVE:
            self.cluster.note("redrive", f"{message.transaction or message.code} {message.message}")


def _as_message(handle: Handle) -> OutcomeMessage:
    try:
        outcome = handle.outcome()
    except DefiniteError as error:
        return OutcomeMessage(
            handle.number,
            transaction="",
            status=OutcomeStatus.REJECTED,
            results=[],
            code=error.code,
            message=error.message,
        )
    status = OutcomeStatus.__members__.get(outcome.status, OutcomeStatus.ACTED)
    return OutcomeMessage(
        number=handle.number,
        transaction=outcome.transaction,
        status=status,
        results=list(outcome.encoded),
        code=outcome.code,
        message=outcome.message,
        service=outcome.service,
        step=outcome.step,
        value=outcome.encoded_value,
    )
