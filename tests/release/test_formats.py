"""This version reads data directories of every format, and can keep working with them."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec
import pytest

from polling import WAIT_S
from raytx import Client, DefiniteError, Operator, connect
from two_banks import sample_transfer
from raytx.actors.shop.examples import sample_order, sample_return
from raytx.storage.engines import place_at
from release.postgres_dumps import DUMPS, restore
from release.reading import DIRECTORIES, contents, expected, raytx, unpack, wait_until_ended
from release.stored_formats import APPS, lasting, lost

# The msgpack extension codes for types that msgpack does not support natively.
EXTENSIONS = set(range(3, 16))


@pytest.mark.parametrize(
    ("before", "now", "count"),
    [
        ({"a": 1}, {"a": 1, "b": 2}, 0),
        ({"a": 1}, {}, 1),
        ({"a": [1, 2]}, {"a": [1]}, 1),
        ({"a": [1, {"b": 2}]}, {"a": [1, {"b": 3}]}, 1),
        ([1], {"a": 1}, 1),
        ({"a": 0}, {"a": 0}, 0),
    ],
)
def test_the_comparison_detects_lost_data(before: Any, now: Any, count: int) -> None:
    assert len(lost(before, now)) == count


@pytest.mark.parametrize("name", DIRECTORIES)
def test_an_old_directory_reads_the_same_as_in_the_version_that_wrote_it(
    name: str, tmp_path: Path
) -> None:
    assert lost(expected(name)["found"], contents(unpack(name, tmp_path))) == []


def test_the_format_2_sample_holds_a_running_call_and_every_type(tmp_path: Path) -> None:
    found: set[int] = set()
    decoder = msgspec.msgpack.Decoder(ext_hook=lambda code, _: found.add(code))
    with closing(sqlite3.connect(unpack("hotel", tmp_path) / "services" / "rooms.sqlite")) as store:
        assert store.execute("SELECT value FROM meta WHERE name = 'schema'").fetchone() == (2,)
        assert store.execute("SELECT count(*) FROM ledger WHERE state = 5").fetchone() == (1,)
        for (value,) in store.execute("SELECT value FROM state"):
            decoder.decode(value)
    assert found >= EXTENSIONS


def go_on_in_shop(client: Client) -> None:
    order = client.submit("place_order", sample_order(1_000), key="new").outcome(WAIT_S)
    assert order.committed, order


def go_on_in_paused_shop(client: Client) -> None:
    """Returns were paused when the deployment stopped, and stay paused until they are resumed."""
    go_on_in_shop(client)
    with pytest.raises(DefiniteError, match="stocktaking"):
        client.submit("return_items", sample_return(1_000), key="back").outcome(WAIT_S)
    assert Operator(client).resume(flow="return_items", who="ann")
    assert client.submit("return_items", sample_return(1_000), key="back").outcome(WAIT_S).committed


def go_on_in_bank(client: Client) -> None:
    assert client.submit("transfer", sample_transfer(1_000), key="new").outcome(WAIT_S).committed


def go_on_in_library(client: Client) -> None:
    """An operator resolves the parked step; the next loan uses the newer version of the saga."""
    parked = raytx(client.deployment.data_dir, "list", "--parked")["transactions"]
    assert [(row["version"], row["business_key"]) for row in parked] == [(1, "loan-5")]
    done = Operator(client).resolve(
        parked[0]["transaction"], "slip", who="ann", reason="written by hand"
    )
    assert done.done == "done", done
    loan = {"number": "new", "reader": "eve", "titles": ["Emma"], "days": 7, "note": "at the desk"}
    outcome = client.submit("lend", loan, key="new").outcome(WAIT_S)
    assert outcome.results["lend"]["card"] == "card of eve"


def go_on_in_hotel(client: Client) -> None:
    """The `ask_x` call that a kill interrupted was retried, so its approval was given back."""
    assert raytx(client.deployment.data_dir, "audit")["totals"] == {
        "rooms": 3,
        "approvals": 0,
        "returned": 1,
    }
    assert client.submit("book", {"guest": "bob", "room": "1"}, key="new").outcome(WAIT_S).committed


GO_ON = {
    "shop_finished": go_on_in_paused_shop,
    "shop_killed": go_on_in_shop,
    "bank": go_on_in_bank,
    "library": go_on_in_library,
    "hotel": go_on_in_hotel,
}

# A resubmit with the same key and input is the same transaction, even in another version.
REPEATED = {
    "shop_finished": [
        (f"order-{number}", "place_order", sample_order(number)) for number in range(12)
    ],
    "shop_killed": [
        (f"order-{number}", "place_order", sample_order(number)) for number in range(12)
    ],
    "bank": [(f"transfer-{number}", "transfer", sample_transfer(number)) for number in range(12)],
}


@pytest.mark.parametrize("name", DIRECTORIES)
def test_an_old_directory_opens_finishes_its_transactions_and_accepts_new_ones(
    name: str, tmp_path: Path
) -> None:
    end_and_use(name, unpack(name, tmp_path))


@pytest.mark.parametrize("name", DUMPS)
def test_an_old_dump_opens_finishes_its_transactions_and_accepts_new_ones(
    name: str, postgres
) -> None:
    data = place_at(restore(name, postgres)).path
    assert lost(expected(name)["found"], contents(data)) == []
    end_and_use(name, data)


def end_and_use(name: str, data: Path) -> None:
    then = expected(name)
    with connect(data, app=APPS.get(name), in_process=True) as client:
        wait_until_ended(data)
        ended = contents(data)
        assert lost(lasting(then["ended"]), lasting(ended)) == []
        assert lost(then["ended"]["audit"], ended["audit"]) == []
        by_key = {row["key"]: row["transaction"] for row in ended["transactions"]}
        for key, transaction, status in then["told"]:
            outcome = client.lookup(key=key).outcome(WAIT_S)
            assert (outcome.transaction, outcome.status) == (transaction, status)
        for key, saga, given in REPEATED.get(name, ()):
            assert client.submit(saga, given, key=key).outcome(WAIT_S).transaction == by_key[key]
        GO_ON[name](client)
        wait_until_ended(data)
    audit = raytx(data, "audit")
    assert (audit["ok"], audit["open"]) == (True, 0)
