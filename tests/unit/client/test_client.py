"""What `Client.submit` refuses, how long it waits for capacity, and which key it sends."""

from __future__ import annotations

import hashlib
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from typing import Any

import pytest

from raytx.actors.shop import app
from raytx.client import client as client_module
from raytx.client.client import Client
from raytx.client.connection import Connection
from raytx.definitions.settings import Settings
from raytx.deploy.connection.ray_share import RayShare
from raytx.errors import DefiniteError, OverloadedError, RefusedForNowError
from raytx.wire.messages import OutcomeMessage, OutcomeStatus, SubmitRequest
from unit.client.deployments import deployment_with
from unit.client.scripted_shard import Shard, committed, full, silent
from unit.waiting import WAIT_S

BOOKS = {"accounts": [{"account": "ann", "amount_minor": 1}]}
LONG_MS = 600_000


@pytest.fixture
def client_of(monkeypatch: pytest.MonkeyPatch) -> Iterator[Callable[..., Client]]:
    """Make a client of the given shards."""
    deployment = deployment_with(
        app,
        settings=Settings(),
        input_shapes=None,
        current_input_shapes=dict,
        check_may_submit=lambda: None,
        detach=lambda: None,
        ray=RayShare(),
    )

    def make(*shards: Shard, **more: Any) -> Client:
        connection = Connection(len(shards), lambda number: shards[number], **more)
        monkeypatch.setattr(client_module, "open_connection", lambda _: connection)
        return stack.enter_context(Client(deployment))

    with ExitStack() as stack:
        yield make


@pytest.mark.parametrize("saga", ["nothing", "", None, 7, ["place_order"], {"name": "place_order"}])
def test_a_saga_that_is_not_in_the_app_is_named_in_the_error(client_of, saga: Any) -> None:
    with pytest.raises(DefiniteError, match=r"E_UNKNOWN_SAGA.*it has open_books, place_order"):
        client_of(Shard(silent)).submit(saga, {})


@pytest.mark.parametrize("wait_ms", [-1, 1.5, True, "10", None, 10**9])
def test_an_invalid_wait_argument_is_refused_by_name(client_of, wait_ms: Any) -> None:
    with pytest.raises(DefiniteError, match=r"E_INVALID_INPUT: wait_ms: must be a whole"):
        client_of(Shard(silent)).submit("place_order", {}, wait_ms=wait_ms)


@pytest.mark.parametrize("refusals", [1, 4])
def test_a_submit_with_a_wait_is_retried_until_a_full_shard_accepts_it(client_of, refusals) -> None:
    shard = Shard(lambda one: committed(one) if len(shard.submits) > refusals else full(1)(one))
    handle = client_of(shard).submit("open_books", BOOKS, key="k", wait_ms=LONG_MS)
    assert handle.outcome(WAIT_S).committed
    assert [one.key for one in shard.submits] == ["k"] * (refusals + 1)


def test_a_waiting_submit_is_sent_once_the_client_has_capacity_again(client_of) -> None:
    shard = Shard(lambda one: None if one.key == "slow" else committed(one))
    client = client_of(shard, waiting_max=1)
    slow = client.submit("open_books", BOOKS, key="slow")
    with pytest.raises(OverloadedError, match="already has 1 unanswered"):
        client.submit("open_books", BOOKS, key="hurried").outcome(0)
    patient = client.submit("open_books", BOOKS, key="patient", wait_ms=LONG_MS)
    with pytest.raises(OverloadedError, match="still full after wait_ms"):
        client.submit("open_books", BOOKS, key="brief", wait_ms=1).outcome(WAIT_S)
    assert not patient.done()
    client.abandon(slow)
    assert patient.outcome(WAIT_S).committed
    assert [one.key for one in shard.submits if one.key != "slow"] == ["patient"]


def test_a_cached_refusal_fails_only_a_submit_without_a_wait(client_of) -> None:
    shard = Shard(full(LONG_MS))
    client = client_of(shard)
    with pytest.raises(OverloadedError, match="full"):
        client.submit("open_books", BOOKS, key="first").outcome(WAIT_S)
    with pytest.raises(OverloadedError, match="has reported that it is full"):
        client.submit("open_books", BOOKS, key="hurried").outcome(0)
    patient = client.submit("open_books", BOOKS, key="patient", wait_ms=LONG_MS)
    with pytest.raises(OverloadedError, match="still full after wait_ms"):
        client.submit("open_books", BOOKS, key="brief", wait_ms=1).outcome(WAIT_S)
    assert not patient.done()
    assert [one.key for one in shard.submits] == ["first"]


def test_a_submit_waits_for_capacity_but_not_for_a_service_that_is_down(client_of) -> None:
    def down(one: SubmitRequest) -> OutcomeMessage:
        return OutcomeMessage(
            one.number,
            transaction="",
            status=OutcomeStatus.REJECTED,
            results=[],
            code="E_UNAVAILABLE",
            retry_after_ms=LONG_MS,
        )

    shard = Shard(down)
    client = client_of(shard)
    for key in ("refused by the shard", "refused by the client"):
        with pytest.raises(RefusedForNowError, match="E_UNAVAILABLE"):
            client.submit("open_books", BOOKS, key=key, wait_ms=LONG_MS).outcome(WAIT_S)
    assert len(shard.submits) == 1


@pytest.mark.parametrize(
    "keys",
    [
        ("Se\u00f1or-5", "Sen\u0303or-5"),
        ("\ud55c-5", "\u1112\u1161\u11ab-5"),
        ("\u00c5S-5", "\u212bS-5"),
        ("cart 5", "cart 5 ", " cart 5", "cart  5"),
        ("cart 5", "cart\u00a05", "cart 5\u00a0"),
        ("cart-5", "\ufeffcart-5", "cart\u200b-5"),
        ("cart-5", "cart-\uff15", "cart\u20115"),
        ("ma\u00df-5", "mass-5", "MASS-5"),
        ("5", "05", "5.0"),
    ],
    ids=[
        "accent",
        "hangul",
        "angstrom sign",
        "spaces",
        "no-break space",
        "invisible",
        "compatibility forms",
        "letter case",
        "numbers",
    ],
)
def test_keys_that_look_alike_are_kept_byte_for_byte(client_of, keys: tuple[str, ...]) -> None:
    shards = [Shard(committed) for _ in range(3)]
    client = client_of(*shards)
    for key in keys:
        assert client.submit("open_books", BOOKS, key=key).outcome(WAIT_S).key == key
        partition = hashlib.blake2b(key.encode(), digest_size=8).digest()[0]
        assert shards[partition % len(shards)].submits.pop().key == key
        assert client.lookup(key=key).key == key
        assert client.cancel(key=key).key == key


def test_an_id_that_is_not_text_is_refused_by_name(client_of: Callable[..., Client]) -> None:
    with pytest.raises(DefiniteError) as refused:
        client_of(Shard(silent)).lookup(transaction=7)
    assert refused.value.field == "transaction"
