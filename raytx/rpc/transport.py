"""The calls between the processes of a deployment, over a socket, Ray or the gateway.

The outcome of a failed call is unknown, so every call here raises IndefiniteError when it fails,
and the caller retries.
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from raytx.errors import IndefiniteError, unreachable_error
from raytx.telemetry.event_log import log_event
from raytx.wire.ids import partition_of
from raytx.wire.log_messages import (
    AppendReply,
    AppendRequest,
    DueRequest,
    DueSleeper,
    LoadRequest,
    Pauses,
    Redo,
    RedoReply,
    RedoRequest,
    ScheduleMove,
    ScheduleState,
    SpentKey,
    TakeReply,
    TakeRequest,
)
from raytx.wire.messages import CommandBundle, Inquiry, Position
from raytx.wire.records import Decision, FlowRecords, StoredTransaction, encode

LOG_ACTOR = "log"
# After this time the outcome of a call counts as unknown.
CALL_S_MAX = 30.0
INQUIRE_S_MAX = 3.0
RETRY_S = 0.05

_COMMANDS = msgspec.msgpack.Decoder(CommandBundle)
_LOADED = msgspec.msgpack.Decoder(list[StoredTransaction | SpentKey | str] | None)
_TAKE = msgspec.msgpack.Decoder(TakeReply)
_APPEND = msgspec.msgpack.Decoder(AppendReply)
_DUE = msgspec.msgpack.Decoder(list[DueSleeper])
_SCHEDULE = msgspec.msgpack.Decoder(ScheduleState | None)
_PAUSES = msgspec.msgpack.Decoder(Pauses)


def shard_actor(index: int) -> str:
    return f"shard-{index}"


def service_actor(name: str) -> str:
    return f"service-{name}"


def worker_actors(service: str, workers: int) -> list[str]:
    """Name the workers of a `DatabaseService`. A single one would be the service's own actor."""
    return [f"service-{service}-worker-{index}" for index in range(workers if workers > 1 else 0)]


def service_of_worker(actor: str) -> str:
    """Return the service to which a worker's name or role belongs, or "" for any other actor."""
    return actor.rpartition("-worker-")[0].removeprefix("service-")


class ActorPort(Protocol):
    """One method of one actor: a `RayPort`, a `GatewayPort` or a `SocketPort`."""

    async def call(self, payload: Any) -> bytes:
        """Call once; after an IndefiniteError the call may or may not have been executed."""


class MakePort(Protocol):
    """A factory for the ports of one event loop, implemented by each transport."""

    def __call__(self, actor: str, method: str) -> ActorPort: ...

    def close(self) -> None:
        """Close all connections; the outcome of calls in flight stays unknown."""


class ActorConnections(MakePort, Protocol):
    """The ports of a transport between actors, whose connections can be replaced."""

    def renewed(self) -> ActorConnections:
        """Return ports that share no connection with these, or these if they keep none."""

    def progress(self) -> object:
        """Return a value that changes while a long message is arriving or leaving."""


class SharedCall[T]:
    """Shares one call among all concurrent callers. No caller can cancel the shared call."""

    def __init__(self, call: Callable[[], Awaitable[T]]) -> None:
        self._call = call
        self._running: asyncio.Future[T] | None = None

    async def result(self) -> T:
        if self._running is None:
            self._running = asyncio.ensure_future(self._call())
            self._running.add_done_callback(self._ended)
        return await shielded(self._running)

    def cancel(self) -> None:
        if self._running is not None:
            self._running.cancel()

    def _ended(self, running: asyncio.Future[T]) -> None:
        self._running = None
        retrieve_exception(running)


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Wait for a future, which goes on if the caller is cancelled.

    After such a cancel, `asyncio.shield` would report the future's failure as uncaught, which ends
    a client or a shard.
    """
    await asyncio.wait([future])
    return future.result()


def retrieve_exception(future: asyncio.Future[Any]) -> None:
    """Keep asyncio from logging an exception that nobody is waiting for any more."""
    if not future.cancelled():
        future.exception()


class RemoteLog:
    """The shard's interface to the transaction log."""

    def __init__(self, make_port: MakePort) -> None:
        self._append = make_port(LOG_ACTOR, "append")
        self._take = make_port(LOG_ACTOR, "take")
        self._load = make_port(LOG_ACTOR, "load")
        self._due = make_port(LOG_ACTOR, "due")
        self._owner = make_port(LOG_ACTOR, "owner")
        self._pauses = make_port(LOG_ACTOR, "pauses")
        self._move_schedule = make_port(LOG_ACTOR, "move_schedule")
        self._waiting_for = make_port(LOG_ACTOR, "waiting_for")
        self._follow_reload = make_port(LOG_ACTOR, "follow_reload")

    async def append(self, request: AppendRequest) -> AppendReply:
        """Append a group. A failed append may still be durable, so retry with the same group."""
        return _APPEND.decode(await self._append.call(encode(request)))

    async def take(self, request: TakeRequest) -> TakeReply:
        """Take partitions, and collect their open transactions from as many replies as needed."""
        taken = _TAKE.decode(await self._take.call(encode(request)))
        while taken.has_more:
            rest = replace(request, after=taken.open[-1].begun.transaction)
            part = _TAKE.decode(await self._take.call(encode(rest)))
            if not part.epochs:
                return part
            if part.epochs != taken.epochs:
                raise unreachable_error("the partitions changed owner during the takeover")
            taken = replace(part, open=taken.open + part.open)
        return taken

    async def load(
        self, keys: list[str], transactions: list[str], *, is_brief: bool = False
    ) -> list[StoredTransaction | SpentKey]:
        return await self._load_in_parts(LoadRequest(keys, transactions, is_brief=is_brief))

    async def load_by_id(self, transactions: list[str]) -> list[StoredTransaction]:
        return await self._load_in_parts(LoadRequest([], transactions))

    async def load_unless_asleep(self, transactions: list[str]) -> list[StoredTransaction | str]:
        """Like `load_by_id`, but return only the id of a sleeper that keeps all of its holds."""
        return await self._load_in_parts(LoadRequest([], transactions, sleepers_by_id=True))

    async def _load_in_parts(self, request: LoadRequest) -> list[Any]:
        """Load transactions in parts, halving a request whenever its answer would be too large."""
        found: list[Any] | None = _LOADED.decode(await self._load.call(encode(request)))
        if found is not None:
            return found
        keys = request.keys
        ids = request.transactions
        replace = msgspec.structs.replace
        first = await self._load_in_parts(replace(request, keys=keys[::2], transactions=ids[1::2]))
        rest = await self._load_in_parts(replace(request, keys=keys[1::2], transactions=ids[::2]))
        return first + rest

    async def due(self, request: DueRequest) -> list[DueSleeper]:
        return _DUE.decode(await self._due.call(encode(request)))

    async def pauses(self, payload: bytes = b"") -> Pauses:
        return _PAUSES.decode(await self._pauses.call(payload))

    async def move_schedule(self, move: ScheduleMove) -> ScheduleState | None:
        state: ScheduleState | None = _SCHEDULE.decode(await self._move_schedule.call(encode(move)))
        return state

    async def follow_reload(self) -> None:
        """Make sure that the log knows the run that the deployment's record names."""
        await self._follow_reload.call(b"")

    async def waiting_for(self) -> str:
        """Return why the log is waiting for its database, or "" if it is not waiting."""
        return (await self._waiting_for.call(b"")).decode()

    async def owner(self, partition: int) -> dict[str, Any]:
        """Return a partition's owner as {shard, epoch, incarnation}."""
        found: dict[str, Any] = msgspec.msgpack.decode(await self._owner.call(partition))
        return found


class RemoteOwners:
    """The service's interface to the transaction log and the shards that own transactions."""

    def __init__(self, make_port: MakePort) -> None:
        self._make_port = make_port
        self._owner = make_port(LOG_ACTOR, "owner")
        self._position = make_port(LOG_ACTOR, "position")
        self._register = make_port(LOG_ACTOR, "register_store")
        self._redo = make_port(LOG_ACTOR, "redo")
        self._shards: dict[int, ActorPort] = {}
        # Each partition's owning shard and its epoch, as last reported by the log.
        self._owners: dict[int, tuple[int, int]] = {}

    async def ask(self, inquiries: list[Inquiry]) -> list[CommandBundle]:
        """Ask the owning shards what to do with rows that are in doubt.

        A shard that does not answer delays the other shards' answers by at most `INQUIRE_S_MAX`,
        and the service asks that shard again later. An error is raised only if no shard answers.
        """
        answers, silent = await self._ask(inquiries, self._shard_of)
        if silent and not answers:
            raise silent[0]
        if silent:
            log_event(
                "owner_unreachable",
                level="WARNING",
                code=silent[0].code,
                message=silent[0].message,
                silent=len(silent),
            )
        return answers

    async def ask_holders(self, inquiries: list[Inquiry]) -> list[CommandBundle]:
        """Like `ask`, but for the frequent, routine inquiries about holders of contended locks.

        An owner is looked up again only if the service has seen a later epoch of its partition, or
        if the shard was silent or turned out not to be the owner. A missing answer causes no error
        or warning.
        """
        for inquiry in inquiries:
            partition = partition_of(inquiry.transaction)
            if partition in self._owners and self._owners[partition][1] < inquiry.epoch:
                del self._owners[partition]
        return (await self._ask(inquiries, self._known_shard_of))[0]

    async def position(self) -> Position:
        """Return the log's current position; raise `IndefiniteError` if the log does not answer."""
        return msgspec.msgpack.decode(await self._position.call(b""), type=Position)

    async def flows(self, transactions: list[str]) -> dict[str, FlowRecords]:
        """Return the records of those transactions that are flows; raise like `position`."""
        found = await RemoteLog(self._make_port).load_by_id(transactions)
        return {
            stored.begun.transaction: stored.flow for stored in found if stored.flow is not None
        }

    async def aborted(self, transactions: list[str]) -> set[str]:
        """Return those of the transactions whose decision is ABORT; raise like `position`."""
        found = await RemoteLog(self._make_port).load_unless_asleep(transactions)
        decisions = (stored.decided for stored in found if not isinstance(stored, str))
        return {
            decided.transaction
            for decided in decisions
            if decided and decided.decision is Decision.ABORT
        }

    async def epoch_of(self, partition: int) -> int:
        """Return a partition's current epoch; raise `IndefiniteError` like `position`."""
        return int(msgspec.msgpack.decode(await self._owner.call(partition))["epoch"])

    async def redo(self, service: str, epoch: int) -> RedoReply:
        """Announce a store's new epoch, and return the carried votes that the log has for it.

        This waits until the log answers. The result describes the moment of the first reply, after
        which the log accepts no further votes of earlier epochs.
        """

        async def page_after(sequence: int) -> RedoReply:
            request = encode(RedoRequest(service, epoch, sequence))
            reply = await call_until_answered(partial(self._redo.call, request))
            return msgspec.msgpack.decode(reply, type=RedoReply)

        first = page = await page_after(0)
        found: list[Redo] = []
        while page.votes:
            found += page.votes
            page = await page_after(found[-1].sequence)
        return replace(first, votes=found)

    async def register(self, name: str, uuid: str, sequence: int) -> str:
        """Register a service's database with the log; return the reason for a refusal, or ""."""
        payload = msgspec.msgpack.encode({"name": name, "uuid": uuid, "sequence": sequence})
        return (await self._register.call(payload)).decode()

    async def _ask(
        self, inquiries: list[Inquiry], shard_of: Callable[[int], Awaitable[int]]
    ) -> tuple[list[CommandBundle], list[IndefiniteError]]:
        by_partition: dict[int, list[Inquiry]] = {}
        for inquiry in inquiries:
            by_partition.setdefault(partition_of(inquiry.transaction), []).append(inquiry)
        silent: list[IndefiniteError] = []
        owners = await _answered(
            {partition: partial(shard_of, partition) for partition in by_partition}, silent
        )
        by_shard: dict[int, list[Inquiry]] = {}
        for partition, shard in owners.items():
            # After a database failover, a partition has no owner until its shard has restarted.
            if shard >= 0:
                by_shard.setdefault(shard, []).extend(by_partition[partition])
        answers = await _answered(
            {shard: partial(self._inquire, shard, bundle) for shard, bundle in by_shard.items()},
            silent,
        )
        # Look up the owner again next time if this shard was silent or disowned a partition. After
        # resharding, the service would otherwise hear of the new owner only from its first command.
        for partition, shard in owners.items():
            if shard not in answers or answers[shard].is_misdirected:
                self._owners.pop(partition, None)
        return list(answers.values()), silent

    async def _known_shard_of(self, partition: int) -> int:
        shard, _ = self._owners.get(partition, (-1, 0))
        return shard if shard >= 0 else await self._shard_of(partition)

    async def _shard_of(self, partition: int) -> int:
        owner = msgspec.msgpack.decode(await self._owner.call(partition))
        shard = int(owner["shard"])
        self._owners[partition] = shard, int(owner["epoch"])
        return shard

    async def _inquire(self, shard: int, inquiries: list[Inquiry]) -> CommandBundle:
        method = self._shards.get(shard)
        if method is None:
            method = self._shards[shard] = self._make_port(shard_actor(shard), "inquire")
        try:
            async with asyncio.timeout(INQUIRE_S_MAX):
                return _COMMANDS.decode(await method.call(msgspec.msgpack.encode(inquiries)))
        except TimeoutError:
            raise unreachable_error(f"{shard_actor(shard)} did not answer in time") from None


async def call_until_answered[T](call: Callable[[], Awaitable[T]], pause_s: float = RETRY_S) -> T:
    """Retry an idempotent call until it is answered."""
    while True:
        try:
            return await call()
        except IndefiniteError:
            await asyncio.sleep(pause_s)


async def _answered[K, T](
    calls: Mapping[K, Callable[[], Awaitable[T]]], silent: list[IndefiniteError]
) -> dict[K, T]:
    """Wait for all calls at once; return the answers by key, and add the errors to `silent`."""
    found = await asyncio.gather(*map(_attempt, calls.values()))
    silent.extend(answer for answer in found if isinstance(answer, IndefiniteError))
    pairs = zip(calls, found, strict=True)
    return {key: answer for key, answer in pairs if not isinstance(answer, IndefiniteError)}


async def _attempt[T](call: Callable[[], Awaitable[T]]) -> T | IndefiniteError:
    # A task that is cancelled before it begins must not leave a coroutine unawaited.
    try:
        return await call()
    except IndefiniteError as error:
        return error
