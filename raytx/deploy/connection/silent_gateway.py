"""Ends a connection to the gateway that a proxy keeps open, but no longer serves."""

import asyncio
from collections import Counter
from contextlib import suppress

from raytx.orchestrator.errors import IndefiniteError
from raytx.orchestrator.patience import stretched
from raytx.orchestrator.rpc.connection import CONNECT_S_MAX, Session, open_session
from raytx.orchestrator.rpc.transport import retrieve_exception
from raytx.orchestrator.wire.address import ActorAddress

# The pause between two pings, and how long each may go unanswered.
PING_S = 2.0
QUIET_S = 4.0


async def end_if_silent(address: ActorAddress, session: Session) -> None:
    """Run until the session has ended. A gateway that is frozen or busy keeps its session."""
    while session.open:
        await asyncio.sleep(PING_S)
        ping = asyncio.create_task(_ping(session))
        ping.add_done_callback(retrieve_exception)
        try:
            while not ping.done():
                await _watch(address, session, ping)
        finally:
            ping.cancel()


async def _watch(address: ActorAddress, session: Session, ping: asyncio.Task[None]) -> None:
    # The ping may be queued behind long calls or answers.
    before = session.progress()

    async def stays_quiet() -> bool:
        await asyncio.wait([ping], timeout=QUIET_S)
        return not ping.done() and session.progress() == before

    if await stays_quiet() and await _answers_others(address) and await stays_quiet():
        session.end()


async def _answers_others(address: ActorAddress) -> bool:
    other = Session("gateway", Counter())
    try:
        with suppress(OSError, IndefiniteError):
            async with asyncio.timeout(stretched(CONNECT_S_MAX)):
                await open_session(address, other)
                await _ping(other)
                return True
        return False
    finally:
        other.end()


async def _ping(session: Session) -> None:
    await session.call("users", 0)
