"""A key that is not text is refused by every access to every kind of state."""

from enum import StrEnum

import pytest

from raytx.actors.runtime.handler_state.state import (
    OperationState,
    QueryState,
    RoundState,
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

READS = {
    "item": lambda state, key: state[key],
    "get": lambda state, key: state.get(key, 0),
    "in": lambda state, key: key in state,
    "in items": lambda state, key: (key, 1) in state.items(),
}
WRITES = {
    "assign": lambda state, key: state.__setitem__(key, 1),
    "del": lambda state, key: state.__delitem__(key),
    "pop": lambda state, key: state.pop(key, None),
    "setdefault": lambda state, key: state.setdefault(key, 1),
    "update": lambda state, key: state.update({key: 1}),
}


class Article(StrEnum):
    LAMP = "42"


def with_lamp(tables):
    store = Store(tables)
    values = {"42": encode_value("42", 1)}
    store.begin()
    store.write({}, {}, values, {})
    store.commit({}, values)
    return store


@pytest.fixture(scope="module")
def states(tmp_path_factory):
    data = tmp_path_factory.mktemp("keys")
    journal = Journal("stock")
    bench = PlainState()
    create_store(DataDirectory(data).service_path("stock"), "stock")
    store = with_lamp(place_at(data).open_service("stock", "run"))
    with_lamp(MemoryServiceTables(journal))
    bench["42"] = 1
    reader = StoreReader(place_at(data).read_service("stock"))
    yield {
        "handler": OperationState(RoundState(store.value, store.sorted_keys)),
        "bench": bench,
        "query": QueryState(store.value_for_query, store.sorted_keys),
        "audit": reader.state(),
        "simulated audit": JournalReader(lambda state, *_, **__: state, journal).audit(),
    }
    reader.close()
    store.close()


@pytest.mark.parametrize("key", [42, 42.0, b"42", None, ("42",)])
def test_every_access_refuses_a_key_that_is_not_text(states, key):
    for name, state in states.items():
        for access in (READS | WRITES if name in ("handler", "bench") else READS).values():
            with pytest.raises(TypeError, match="a key of the state must be text; got"):
                access(state, key)
        assert dict(state) == {"42": 1}


def test_a_string_enum_key_is_treated_as_its_value(states):
    assert [state.get(Article.LAMP) for state in states.values()] == [1] * len(states)


def test_the_bench_refuses_the_keys_that_a_deployment_refuses(states):
    for name in ("handler", "bench"):
        with pytest.raises(ValueError, match="unpaired surrogate"):
            states[name]["\ud800"] = 1
