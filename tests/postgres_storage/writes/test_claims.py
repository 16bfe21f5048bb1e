"""Each write transaction is stored exactly once, even with broken connections or two owners."""

from __future__ import annotations

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

import pytest

from polling import WAIT_S
from postgres_storage.cutting_proxy import TO_CLIENT, TO_SERVER, proxy_before
from postgres_storage.owners import Log, Service, Stores
from raytx.orchestrator.transaction_log.store import StaleMemoryError
from raytx.storage.engines import place_at
from raytx.storage.postgres.tables import PostgresTables
from raytx.storage.tables import (
    LogChanges,
    ServiceChanges,
    StoreError,
    StoreUnavailableError,
    SupersededError,
)

pytestmark = pytest.mark.parametrize("kind", [Log, Service])
# The number of connection cuts for each kind of store.
CUTS = 150
NO_CLAIM = (
    "CREATE OR REPLACE FUNCTION claim(bigint, bigint, bigint, bigint, bigint) RETURNS boolean "
    "LANGUAGE sql AS 'SELECT true'"
)


@pytest.fixture
def stores(postgres_url):
    with Stores(postgres_url) as made:
        yield made


@pytest.fixture
def proxy(postgres, postgres_url):
    with proxy_before(postgres) as made:
        made.place = place_at(postgres_url.replace(str(postgres.directory), made.directory))
        yield made


def cut_somewhere(proxy, sizes, draw):
    direction = draw.choice([TO_SERVER, TO_CLIENT])
    proxy.cut_after(direction, draw.randint(0, sizes[direction]))


def cut_writes(stores, proxy, kind, cuts):
    owner = stores.open(kind, proxy.place)
    draw = random.Random(kind.__name__)
    done = [owner.write()]
    commit = owner.tables.commit
    sizes = []

    def cut_commit():
        if not sizes:
            sizes.extend(proxy.measure(commit))
            return
        cut_somewhere(proxy, sizes, draw)
        commit()
        proxy.plan = None

    # Cut only commits here. The other tests also cut reads.
    owner.tables.commit = cut_commit
    while proxy.cuts < cuts:
        done.append(owner.write())
    assert kind.stored(stores) == done


def test_a_store_survives_connections_cut_at_random_bytes(stores, proxy, kind):
    # A claim updates its row only if it finds that the write transaction was committed.
    stores.rows("CREATE TABLE repeats (number bigint)")
    stores.rows(
        "CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS "
        "'BEGIN INSERT INTO repeats VALUES (NEW.number); RETURN NEW; END'"
    )
    stores.rows("CREATE TRIGGER note AFTER UPDATE ON turns FOR EACH ROW EXECUTE FUNCTION note()")
    cut_writes(stores, proxy, kind, CUTS)
    found = len(stores.rows("TABLE repeats"))
    print(f"{kind.__name__}: {CUTS} cuts, {found} found committed, {CUTS - found} sent again")  # noqa: T201 - for `pytest -s`
    assert CUTS // 10 < found < CUTS - CUTS // 10
    assert stores.losses() == []


def test_a_store_survives_connections_cut_while_daily_tables_are_created(stores, proxy, kind):
    owner = stores.open(kind, proxy.place)
    draw = random.Random(2)
    done = []
    sizes = proxy.measure(lambda: done.append(owner.write()))
    while proxy.cuts < 10:
        cut_somewhere(proxy, sizes, draw)
        done.append(owner.write(day=len(done)))
    assert kind.stored(stores) == done
    assert len(stores.rows("TABLE days")) == len(done)


def test_a_store_survives_connections_cut_while_it_is_opened(stores, proxy, kind):
    draw = random.Random(3)
    done = []
    refused = 0
    sizes = proxy.measure(lambda: stores.open(kind, proxy.place))
    while proxy.cuts < 15:
        cut_somewhere(proxy, sizes, draw)
        try:
            done.append(stores.open(kind, proxy.place).write())
        except StoreUnavailableError:
            refused += 1
    done.append(stores.open(kind).write())
    assert refused
    assert kind.stored(stores) == done


def take_over(stores, kind, writes=1):
    first = stores.open(kind)
    done = [first.write()]
    second = stores.open(kind)
    for _ in range(writes):
        second.tables.write(LogChanges() if kind is Log else ServiceChanges())
        second.tables.commit()
    with pytest.raises(SupersededError, match="a successor"):
        first.write()
    done.append(second.write())
    assert kind.stored(stores) == done
    assert stores.losses() == []


def test_a_superseded_owner_cannot_write(stores, kind):
    take_over(stores, kind)


def test_a_superseded_owner_stays_fenced_after_its_claim_was_deleted(stores, kind):
    take_over(stores, kind, writes=1_000)
    assert stores.rows("SELECT min(number) FROM turns") == [(500,)]


def test_an_idle_predecessor_learns_of_its_successor(stores, kind):
    first = stores.open(kind)
    first.tables.confirm()
    stores.open(kind)
    with pytest.raises(SupersededError):
        first.tables.confirm()


def test_a_store_can_be_taken_over_while_its_owner_writes(stores, kind):
    first = stores.open(kind)
    done = []
    writes = threading.Event()

    def write():
        with suppress(SupersededError):
            while len(done) < 20_000:
                done.append(first.write())
                writes.set()

    with ThreadPoolExecutor(1) as pool:
        writing = pool.submit(write)
        assert writes.wait(WAIT_S)
        last = stores.open(kind).write()
        writing.result()
    assert len(done) < 20_000
    assert kind.stored(stores) == [*done, last]


def test_the_test_with_two_owners_detects_a_missing_claim(stores, kind):
    stores.rows(NO_CLAIM)
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        take_over(stores, kind)


def test_the_test_with_cut_connections_detects_a_missing_claim(stores, proxy, kind, monkeypatch):
    monkeypatch.setattr(PostgresTables, "_finds_last_write", lambda *_: True)
    monkeypatch.setattr(f"{PostgresTables.__module__}.is_rejection", lambda _: False)
    stores.rows(NO_CLAIM)
    with pytest.raises((StoreError, StaleMemoryError), match="duplicate key"):
        cut_writes(stores, proxy, kind, CUTS)
