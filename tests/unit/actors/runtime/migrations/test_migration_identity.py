"""The identity of a migration does not depend on where or when it was defined."""

from dataclasses import dataclass
from datetime import UTC, datetime
from functools import partial
from types import SimpleNamespace

import pytest

from raytx import DefiniteError
from raytx.actors.runtime.migrations import migration_identity
from raytx.actors.runtime.migrations.migrator import migration_record
from raytx.actors.runtime.migrations.state_migrations import pending_migrations


def service_of(*migrations):
    return SimpleNamespace(name="till", state_migrations=migrations)


def pending(before: list, now: list, *, is_deploy: bool = True) -> list:
    stored = migration_record(service_of(*before))
    return list(pending_migrations(service_of(*now), stored, is_deploy=is_deploy))


def defined(source: str):
    """Return `migrate` from a module with this source."""
    names = {}
    exec(source, names)
    return names["migrate"]


def add(amount, key, value):
    return {key: value + amount}


def adding(amount):
    def migrate(key, value):
        return {key: value + amount}

    return migrate


def on_values(function):
    return lambda key, value: {key: function(value)}


@dataclass(slots=True)
class Add:
    amount: int

    def __call__(self, key, value):
        return self.apply(key, value)

    def apply(self, key, value):
        return {key: value + self.amount}


KNOWN_BY_ESSENCE = {
    "lambdas": (lambda k, v: {k: v * 100}, lambda k, v: {k.lower(): v}),
    "lambdas with a float": (lambda k, v: {k: v * 1.1}, lambda k, v: {k: v * 1.2}),
    "lambdas in a loop": [lambda k, v, n=n: {k: v + n} for n in (1, 2)],
    "partials": (partial(add, 1), partial(add, 2)),
    "factory": (adding("a"), adding("b")),
    "factory of functions": (on_values(str), on_values(int)),
    "factory of lambdas": (on_values(lambda v: v + 1), on_values(lambda v: v - 1)),
}
SHARING_A_NAME = KNOWN_BY_ESSENCE | {
    "factory with a list": (adding([{"a": 1.5}]), adding([{"a": 2.5}])),
    "instances": (Add(1), Add(2)),
    "methods": (Add(1).apply, Add(2).apply),
    "two modules": [defined(f"def migrate(k, v): return {{k: v + {n}}}") for n in (1, 2)],
}


@pytest.mark.parametrize("kind", SHARING_A_NAME)
@pytest.mark.parametrize("is_deploy", [False, True])
def test_a_moved_migration_is_refused_and_an_appended_one_runs(kind: str, is_deploy) -> None:
    old, new = SHARING_A_NAME[kind]
    assert pending([old], [old, new, old], is_deploy=is_deploy) == [new, old]
    for before, now in ([old], [new, old]), ([old, new], [new, old]), ([old] * 2, [old, new, old]):
        with pytest.raises(DefiniteError, match=r"E_CONFIG: service 'till': .* has moved it"):
            pending(before, now, is_deploy=is_deploy)


@pytest.mark.parametrize("kind", KNOWN_BY_ESSENCE)
def test_a_replaced_migration_stops_a_deploy_until_it_is_declared_the_same(kind: str) -> None:
    old, new = KNOWN_BY_ESSENCE[kind]

    def applied_1(key, value):
        return new(key, value)

    with pytest.raises(DefiniteError, match=r"would never run.*`def applied_1\(key, value\)`"):
        pending([Add(0), old], [Add(0), new])
    assert pending([Add(0), old], [Add(0), applied_1]) == []
    assert pending([old], [new], is_deploy=False) == []


@pytest.mark.parametrize(
    ("before", "now"),
    [
        ("migrate = lambda k, v: {k: v}", "\n\nmigrate = lambda key, value: {\n key: value\n}"),
        ("def migrate(k, v, n=1): return {}", "def migrate(k, v, n=2): return {k: v}"),
        (
            "def make(n):\n def f(k, v): return {k: n}\n return f\nmigrate = make(1)",
            "def make(n):\n def f(k, v): return {k: n or v}\n return f\nmigrate = make(1)",
        ),
    ],
)
def test_a_lambda_can_be_reformatted_and_a_named_function_edited(before: str, now: str) -> None:
    assert pending([defined(before)], [defined(now)]) == []


def test_values_that_change_by_themselves_do_not_change_a_migration() -> None:
    cycle = []
    cycle += [cycle, cycle]
    values = [(datetime(year, 1, 1, tzinfo=UTC), object(), [year], cycle) for year in (2030, 2031)]
    assert pending([adding(values[0])], [adding(values[1])]) == []
    count = 0

    def counting(key, value):
        nonlocal count
        count += 1
        return {key: value}

    stored = migration_record(service_of(counting))
    counting("a", 1)
    assert migration_record(service_of(counting)) == stored


def test_another_python_compares_only_the_names(monkeypatch) -> None:
    old, compiled_otherwise = KNOWN_BY_ESSENCE["lambdas"]
    stored = migration_record(service_of(old))
    monkeypatch.setattr(migration_identity, "COMPILER", "cpython 4.0.0 0")
    assert not pending_migrations(service_of(compiled_otherwise), stored, is_deploy=True)
