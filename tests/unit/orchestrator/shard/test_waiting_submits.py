"""A shard holds submits during a reload."""

from __future__ import annotations

import asyncio

from raytx.orchestrator.shard.waiting_submits import Freeze, WaitingSubmits
from raytx.wire.messages import SCHEMA_VERSION, ClientBundle, LookupRequest, SubmitRequest


def bundle(*sagas: str, looks_up: str = "") -> ClientBundle:
    submits = [
        SubmitRequest(number=0, key=f"key-{saga}", flow=saga, input=b"", duration_ms=0)
        for saga in sagas
    ]
    lookups = [LookupRequest(0, looks_up, "")] if looks_up else []
    return ClientBundle(SCHEMA_VERSION, "client", submits, lookups=lookups)


def keys_in(bundles: list[ClientBundle]) -> list[str]:
    return [one.key for handled in bundles for one in (*handled.submits, *handled.lookups)]


async def test_only_the_held_sagas_wait_and_a_lookup_waits_behind_its_submit() -> None:
    handled: list[ClientBundle] = []
    requests = WaitingSubmits(handled.append)
    requests.freeze(Freeze(60_000))
    requests.add(bundle("pay", "ship"))
    requests.add(bundle(looks_up="key-pay"))
    requests.add(bundle(looks_up="other"))
    assert keys_in(handled) == ["other"]
    requests.freeze(Freeze(60_000, ["pay"]))
    assert keys_in(handled) == ["other", "key-ship"]
    requests.freeze(Freeze(0, []))
    assert keys_in(handled) == ["other", "key-ship", "key-pay", "key-pay"]


async def test_a_hold_that_is_not_renewed_ends() -> None:
    handled: asyncio.Queue[ClientBundle] = asyncio.Queue()
    requests = WaitingSubmits(handled.put_nowait)
    requests.freeze(Freeze(1))
    requests.add(bundle("pay"))
    assert handled.get_nowait().empty
    assert keys_in([await handled.get()]) == ["key-pay"]
