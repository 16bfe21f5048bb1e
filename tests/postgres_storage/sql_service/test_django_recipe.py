"""Under `django_on`, Django behaves as it does on its own connection, or fails clearly."""

from __future__ import annotations

import random
from contextlib import ExitStack, suppress
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from uuid import UUID

import psycopg
import pytest
from django.contrib.postgres import fields
from django.db import DatabaseError, IntegrityError, connection, models, transaction
from django.db.transaction import TransactionManagementError
from psycopg.types.range import Range
from pydantic import BaseModel

from django_setup import model_of
from raytx import SqlService
from raytx.django_orm import django_on
from raytx.storage.postgres.url import find_url
from raytx.testing import SqlServiceBench
from sql_example import own_tables

SCHEMA = """CREATE TABLE entries (name text PRIMARY KEY);
CREATE EXTENSION IF NOT EXISTS hstore SCHEMA public"""
OPERATIONS = ("create", "create", "duplicate", "block", "block", "bare block", "raise", "cancel")
NOON = datetime(2030, 7, 2, 12, 0, 0, 5, tzinfo=UTC)


class Nothing(BaseModel): ...


class Books(SqlService):
    name = "books"

    def perform_work(self, db: psycopg.Connection, request: Nothing) -> Nothing:
        with django_on(db):
            self.found = self.work()
        return request


@pytest.fixture(scope="module")
def entry() -> type[models.Model]:
    return model_of("entries", name=models.TextField(primary_key=True))


@pytest.fixture
def bench(entry, postgres_url):
    """A bench, while Django's own connection goes to tables of its own."""
    with ExitStack() as stack:
        url, _ = stack.enter_context(own_tables(postgres_url, SCHEMA))
        other, _ = stack.enter_context(own_tables(postgres_url, SCHEMA))
        options = psycopg.conninfo.conninfo_to_dict(find_url(other + "%2Cpublic").conninfo)
        connection.settings_dict.update(OPTIONS=options, TIME_ZONE="Asia/Tokyo")
        stack.callback(connection.close)
        yield stack.enter_context(SqlServiceBench(Books(), url + "%2Cpublic"))


def in_step(bench, work):
    bench.service.work = work
    bench.perform(f"step {len(bench.rows)}", "work", {})
    return bench.service.found


def test_every_field_has_the_value_that_django_gives_it(bench) -> None:
    values = [
        (models.BigIntegerField, 2**62),
        (models.BinaryField, b"\x00\xff"),
        (models.BooleanField, True),
        (models.DateField, date(1, 1, 1)),
        (models.DateTimeField, NOON),
        (lambda: models.DecimalField(max_digits=30, decimal_places=10), Decimal("1.0000000001")),
        (models.DurationField, timedelta(days=-1, microseconds=1)),
        (models.EmailField, "ann@example.org"),
        (models.FloatField, 0.1),
        (models.GenericIPAddressField, "192.0.2.7"),
        (models.GenericIPAddressField, "2001:db8::1"),
        (models.JSONField, {"a": [1.5, None]}),
        (models.JSONField, "1"),
        (models.TextField, "Zoë 100% 'a' \\"),
        (models.TimeField, time(1, 2, 3, 4)),
        (models.UUIDField, UUID(int=1)),
        (fields.HStoreField, {"a": None, "b": "c"}),
        (fields.IntegerRangeField, Range(1, 5)),
        (fields.BigIntegerRangeField, Range(None, 2**40)),
        (fields.DecimalRangeField, Range(Decimal("0.5"), None)),
        (fields.DateRangeField, Range(date(2030, 1, 1), None)),
        (fields.DateTimeRangeField, Range(NOON, None)),
        (fields.DateTimeRangeField, Range(NOON.replace(tzinfo=None), None)),
    ]
    kinds = [
        (model_of(f"t{number}", one=make(), many=fields.ArrayField(make())), value)
        for number, (make, value) in enumerate(values)
    ]

    def work() -> list[str]:
        found = []
        for kind, value in kinds:
            with connection.schema_editor() as editor:
                editor.create_model(kind)
            kind.objects.create(one=value, many=[value])
            found += map(repr, kind.objects.filter(one=value).values_list("one", "many").iterator())
        return found

    expected = work()
    assert len(expected) == len(values)
    assert in_step(bench, work) == expected


def run_block(entry, chance: random.Random, depth: int = 0) -> None:
    for _ in range(chance.randint(1, 4)):
        operation = chance.choice(OPERATIONS)
        name = str(chance.random())
        if operation in ("create", "duplicate"):
            entry.objects.create(name=name)
        if operation == "duplicate" and depth:
            entry.objects.create(name=name)
        elif operation.endswith("block") and depth < 3:
            inner = random.Random(name)
            with (
                suppress(KeyError, IntegrityError),
                transaction.atomic(savepoint=operation == "block"),
            ):
                run_block(entry, inner, depth + 1)
        elif operation == "raise" and depth:
            raise KeyError
        elif operation == "cancel" and depth:
            transaction.set_rollback(True)
            return


def test_generated_atomic_blocks_leave_the_same_rows(entry, bench) -> None:
    def take_names() -> list[str]:
        names = sorted(entry.objects.values_list("name", flat=True))
        entry.objects.all().delete()
        return names

    compared = 0
    for seed in range(200):
        work = lambda seed=seed: run_block(entry, random.Random(seed))  # noqa: E731
        with suppress(DatabaseError):
            work()
        expected = take_names()
        try:
            in_step(bench, work)
        except TransactionManagementError:
            expected = []
        else:
            compared += 1
        assert in_step(bench, take_names) == expected, seed
    assert compared > 120


def test_on_commit_is_refused_instead_of_being_dropped(entry, bench) -> None:
    def work() -> None:
        with transaction.atomic():
            entry.objects.create(name="ann")
            transaction.on_commit(print)

    with pytest.raises(TransactionManagementError, match="on_commit"):
        in_step(bench, work)
    assert in_step(bench, entry.objects.count) == 0
