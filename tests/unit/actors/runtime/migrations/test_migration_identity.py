"""A store remembers its migrations by name, and a new migration needs a name of its own."""

import json
from functools import partial
from types import SimpleNamespace

import pytest

from raytx import DefiniteError
from raytx.actors.runtime.migrations.migration_identity import Identity, decode_identities
from raytx.actors.runtime.migrations.migrator import migration_record
from raytx.actors.runtime.migrations.state_migrations import pending_migrations


def service_of(*migrations):
    return SimpleNamespace(name="till", state_migrations=migrations)


def pending(before: list, now: list) -> list:
    return list(pending_migrations(service_of(*now), migration_record(service_of(*before))))


def add(amount, key, value):
    return {key: value + amount}


def adding(amount):
    def migrate(key, value):
        return {key: value + amount}

    return migrate


def to_cents(key, value):
    return {key: value * 100}


def applied_0(key, value):
    return {key: value}


SHARING_A_NAME = {
    "lambdas": (lambda k, v: {k: v * 100}, lambda k, v: {k.lower(): v}),
    "partials": (partial(add, 1), partial(add, 2)),
    "factory": (adding(1), adding(2)),
    "one function": (to_cents, to_cents),
}


@pytest.mark.parametrize("kind", SHARING_A_NAME)
def test_a_new_migration_with_a_used_name_is_refused_wherever_it_is_put(kind: str) -> None:
    old, new = SHARING_A_NAME[kind]
    for now in [old, new], [new, old]:
        with pytest.raises(DefiniteError, match=r"state_migrations\[1\] needs a name of its own"):
            pending([old], now)


def test_a_new_lambda_is_refused() -> None:
    with pytest.raises(DefiniteError, match=r"E_CONFIG: service 'till': .* called <lambda>"):
        pending([], [lambda key, value: {key: value}])


def test_the_advised_name_of_an_applied_lambda_suits_both_old_and_new_data() -> None:
    unnamed = SHARING_A_NAME["lambdas"][0]
    with pytest.raises(DefiniteError, match="already applied it, call it applied_0"):
        pending([], [unnamed])
    assert pending([unnamed], [applied_0]) == []
    assert pending([], [applied_0]) == [applied_0]


@pytest.mark.parametrize("kind", SHARING_A_NAME)
def test_applied_migrations_may_keep_a_shared_name(kind: str) -> None:
    applied = list(SHARING_A_NAME[kind])
    assert pending(applied, [*applied, applied_0]) == [applied_0]


def test_a_moved_migration_is_refused_but_a_stand_in_is_accepted() -> None:
    with pytest.raises(DefiniteError, match=r"to_cents as state_migrations\[0\].*never run"):
        pending([to_cents], [adding(1), to_cents])
    assert pending([to_cents], [applied_0]) == []


def test_every_stored_form_keeps_the_name_and_the_compatibility() -> None:
    digests = ["cpython 3.11.7 0", "0123", "4567"]
    stored = json.dumps(["a", ["b", *digests], ["c", *digests, True], ["d", False], ["e", True]])
    assert decode_identities(stored) == [Identity(name, name in "ce") for name in "abcde"]
