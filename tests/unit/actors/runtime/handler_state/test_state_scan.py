"""`scan` and iteration follow key order in every kind of state, and read no extra keys."""

from __future__ import annotations

from itertools import islice, product

import pytest

from raytx.actors.runtime.handler_state.state import (
    OperationState,
    QueryState,
    RoundState,
    State,
    encode_value,
)
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.actors.runtime.under_test.local import JournalReader
from raytx.storage.data_directory import DataDirectory
from raytx.storage.engines import place_at
from raytx.storage.memory.journal import Journal
from raytx.storage.memory.service_tables import MemoryServiceTables
from raytx.storage.sqlite.schema import create_store
from raytx.testing.benches import PlainState

KEYS = ["", "a", "a\0", "a/", "a/é", "a/\U0010ffff", "a0", "b", *(f"a/{n:03}" for n in range(90))]
DATA = {key: [number] for number, key in enumerate(KEYS)}


def filled(tables, data) -> Store:
    store = Store(tables)
    values = {key: encode_value(key, value) for key, value in data.items()}
    store.begin()
    store.write({}, {}, values, {})
    store.commit({}, values)
    return store


def round_on(store: Store) -> RoundState:
    return RoundState(store.value, store.sorted_keys, stored_scan=store.scan)


def buffered() -> OperationState:
    """Split the data in thirds: stored, written by the round, and written by the handler."""
    wrong = dict.fromkeys([*KEYS[1::3], "a/000-", "a/001-"], "wrong")
    this_round = round_on(filled(MemoryServiceTables(Journal("stock")), DATA | wrong))
    earlier = OperationState(this_round)
    state = OperationState(this_round)
    earlier.update({key: DATA[key] for key in KEYS[1::3]})
    earlier.update(dict.fromkeys([*KEYS[2::3], "a/002-"], "wrong"))
    del earlier["a/000-"]
    earlier.merge()
    state.update({key: DATA[key] for key in KEYS[2::3]})
    del state["a/001-"], state["a/002-"]
    return state


class OwnState(State):
    """A fake that a user's test has derived from `State`."""

    __getitem__ = DATA.__getitem__
    __len__ = DATA.__len__
    __iter__ = sorted(DATA).__iter__
    __setitem__ = None
    __delitem__ = None


@pytest.fixture(scope="module")
def states(tmp_path_factory):
    data = tmp_path_factory.mktemp("scan")
    journal = Journal("stock")
    bench = PlainState()
    create_store(DataDirectory(data).service_path("stock"), "stock")
    store = filled(place_at(data).open_service("stock", "run"), DATA)
    filled(MemoryServiceTables(journal), DATA)
    bench.update(DATA)
    reader = StoreReader(place_at(data).read_service("stock"))
    yield {
        "handler": OperationState(round_on(store)),
        "buffered": buffered(),
        "unordered": OperationState(RoundState(store.value, lambda: KEYS)),
        "bench": bench,
        "bench's query": bench.read_only(),
        "query": QueryState(store.value_for_query, store.sorted_keys, store.scan_for_query),
        "audit": reader.state(),
        "simulated audit": JournalReader(lambda state, *_, **__: state, journal).audit(),
        "own": OwnState(),
    }
    reader.close()
    store.close()


def test_every_state_scans_like_a_sorted_dictionary(states) -> None:
    prefixes = ["", "a", "a/", "a/0", "c"]
    afters = [None, "", "a", "a/000", "a/044-", "z"]
    for prefix, after, limit in product(prefixes, afters, [None, 0, 1, 3, 1 << 70]):
        keys = [k for k in sorted(KEYS) if k.startswith(prefix) and (after is None or k > after)]
        expected = [(key, DATA[key]) for key in keys[:limit]]
        for name, state in states.items():
            assert list(state.scan(prefix, after=after, limit=limit)) == expected, name


def test_every_state_scans_backwards_like_a_sorted_dictionary(states) -> None:
    prefixes = ["", "a", "a/", "a/0", "c"]
    afters = [None, "", "a", "a/044", "a/044-", "z"]
    for prefix, after, limit in product(prefixes, afters, [None, 0, 1, 3, 1 << 70]):
        keys = [k for k in sorted(KEYS) if k.startswith(prefix) and (after is None or k < after)]
        expected = [(key, DATA[key]) for key in keys[::-1][:limit]]
        for name, state in states.items():
            assert list(state.scan(prefix, after, limit, reverse=True)) == expected, name


def test_every_state_iterates_in_key_order(states) -> None:
    for name, state in states.items():
        assert (list(state), len(state)) == (sorted(KEYS), len(KEYS)), name
        assert bool(state), name


@pytest.mark.parametrize(
    ("arguments", "problem"),
    [
        ({"prefix": 4}, r"`prefix` must be text; got 4: write str\(prefix\)"),
        ({"after": b"a"}, "`after` must be text"),
        ({"after": "\ud800"}, "`after` contains an unpaired surrogate"),
        ({"reverse": "yes"}, "`reverse` must be True or False"),
        ({"limit": -1}, "`limit` must be a whole number"),
        ({"limit": 2.0}, "`limit` must be a whole number"),
    ],
)
def test_an_invalid_argument_is_named_in_the_error(states, arguments, problem) -> None:
    for state in states.values():
        with pytest.raises((TypeError, ValueError), match=problem):
            state.scan(**arguments)


def test_a_handler_may_write_while_it_scans_or_iterates() -> None:
    state = buffered()
    for key, value in state.scan("a/"):
        state[f"{key}+"] = value
    for key in state:
        if key in DATA:
            del state[key]
    assert dict(state) == {f"{key}+": DATA[key] for key in KEYS if key.startswith("a/")}
    state.clear()
    assert not state


def test_a_handler_updates_scanned_values_without_reading_them_again(monkeypatch) -> None:
    journal = Journal("stock")
    filled(MemoryServiceTables(journal), DATA)
    store = Store(MemoryServiceTables(journal))
    monkeypatch.setattr(store.tables, "values", None)
    state = OperationState(round_on(store))
    for key, _ in state.scan("a"):
        del state[key]
    assert list(state) == ["", "b"]


def test_only_the_first_page_is_read(monkeypatch) -> None:
    tables = MemoryServiceTables(Journal("stock"))
    state = OperationState(round_on(filled(tables, {f"k{n:05}": n for n in range(5_000)})))
    state["k02501"] = "new"
    read = []
    for name in ("scan", "keys_from"):
        inner = getattr(tables, name)
        monkeypatch.setattr(
            tables, name, lambda *a, f=inner, **k: read.extend(f(*a, **k)) or f(*a, **k)
        )
    assert list(state.scan("k", after="k02500", limit=2)) == [("k02501", "new"), ("k02502", 2502)]
    assert len(read) == 2
    assert len(list(islice(state.scan("k"), 3))) == 3
    assert len(read) == 2 + 16
    assert next(iter(state)) == "k00000"
    assert len(read) == 2 + 16 + 1_000
    assert list(state.scan("k", limit=1, reverse=True)) == [("k04999", 4999)]
    assert len(read) == 2 + 16 + 1_000 + 1
