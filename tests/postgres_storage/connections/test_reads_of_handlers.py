"""The reads of a round's handlers take a few round trips in total, not one per key."""

from contextlib import closing
from enum import StrEnum

import pytest

from raytx.actors.runtime.handler_state.cache import GUESSES_MAX, KeyGuesser
from raytx.actors.runtime.handler_state.state import OperationState, RoundState
from raytx.actors.runtime.stored_state.store import Store
from raytx.storage.engines import place_at
from raytx.values.codec import encode_plain

pytestmark = pytest.mark.gate_on_postgres


@pytest.fixture
def store(postgres_url):
    place = place_at(postgres_url)
    place.create_stores(["stock"])
    with closing(Store(place.open_service("stock", "run"))) as opened:
        yield opened


def write(store, values):
    store.begin()
    store.write({}, {}, values, {})
    store.tables.commit()


@pytest.mark.parametrize(
    ("requests", "missed", "guessed"),
    [
        ([{"id": "o-1", "n": 1}, {"id": "o-2", "n": 5}], "order/o-1", {"order/o-1", "order/o-2"}),
        ([{"lines": [["A", 1], ["B/2", 2]]}], "sku:B/2:stock", {"sku:A:stock", "sku:B/2:stock"}),
        ([{"lines": [{"sku": "A"}]}, {"lines": [{"sku": "é"}]}], "A", {"A", "é"}),
        ([{"room": 12}, {"room": 7}], "room12", {"room12", "room7"}),
        ([{"units": {"A": 1}}, {"units": {"B": 1}}], "sku/A", {"sku/A", "sku/B"}),
        ([{"id": "a"}], "total", set()),
    ],
)
def test_prefetching_guesses_keys_from_a_request_field(requests, missed, guessed):
    assert set(KeyGuesser([*map(encode_plain, requests), b"", b"\xc1"]).like(missed)) == guessed


def test_prefetching_stops_after_wrong_guesses():
    guesser = KeyGuesser([encode_plain({"hotel": "grand"})])
    assert sum(bool(guesser.like(f"grand/{night}")) for night in range(100)) == GUESSES_MAX


def test_a_round_reads_its_values_with_one_query(store, monkeypatch):
    write(store, {f"sku/{n}": bytes([n]) for n in range(0, 100, 2)})
    queries = []
    values = store.tables.values
    monkeypatch.setattr(store.tables, "values", lambda keys: queries.append(keys) or values(keys))
    store.expect(encode_plain({"sku": str(n)}) for n in range(100))
    assert [store.value(f"sku/{n}") for n in range(100)] == [
        None if n % 2 else bytes([n]) for n in range(100)
    ]
    assert len(queries) == 1


def test_a_key_over_the_length_limit_is_refused_when_it_is_assigned(store):
    limit = store.tables.key_length_max
    state = OperationState(RoundState(store.value, store.sorted_keys, limit))
    longest = "".join(chr(0x10000 + n * 1_237) for n in range(limit))
    write(store, {longest: b"\1"})
    assert state[longest] == 1
    with pytest.raises(ValueError, match="601 characters, but this database allows at most 600"):
        state[longest + "x"] = 1


class Currency(StrEnum):
    EUR = "eur"


def test_a_string_enum_key_behaves_as_it_does_in_sqlite(store):
    write(store, {"eur": b"\1"})
    store.expect([encode_plain({"currency": "eur"})])
    for read in (store.value_for_query, store.value):
        assert read(Currency.EUR) == b"\1"


def test_a_key_that_is_too_long_to_store_is_not_looked_up(store):
    store.expect([encode_plain({"text": "a " * 1_000})])
    store.close()
    assert store.value("note/" + "a " * 1_000) is None
