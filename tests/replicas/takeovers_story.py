"""Long checks of replicas. Run them by name, with -s to see their progress."""

import os
import time
from collections import Counter
from contextlib import ExitStack
from itertools import cycle, islice

from psycopg.conninfo import make_conninfo

from databases.banks import new_database, sql
from polling import WAIT_S, until
from raytx import connect
from raytx.admin.audit.auditor import audit
from raytx.deploy.start_stop import bring_down
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import TAKEOVERS, ReplicaSet
from raytx.testing.postgres_server import PostgresServer, url_of_all
from release.envelopes import banks_server
from web_services.web_banks import _GRANTS, SECRET, Site

ORDERS = int(os.environ.get("ORDERS", "2000"))
ROUNDS = int(os.environ.get("TAKEOVERS", "30"))
FIRST_STARTS = 20
PREPARED = "SELECT count(*) FROM pg_prepared_xacts"


def say(text):
    print(time.strftime("%X"), text, flush=True)  # noqa: T201


def start_banks(stack, server, monkeypatch):
    monkeypatch.setenv("BANKS_SECRET", SECRET)
    urls = {name: new_database(server) for name in ("EAST", "WEST")}
    for name, url in urls.items():
        sql(url, _GRANTS)
        monkeypatch.setenv(f"RAYTX_{name}_URL", make_conninfo(url, user="finisher"))
        monkeypatch.setenv(f"RAYTX_{name}_BASE_URL", stack.enter_context(Site(url, workers=24)).url)
    return list(urls.values())


def lose_zone(replicas, primary, standby):
    """The replica is frozen first, so that it learns nothing about the primary's end."""
    old = replicas.active()
    old.is_linked.clear()
    old.freeze()
    primary.stop()
    replicas.remove(old)
    standby.promote()


def test_orders_go_through_takeovers_and_the_loss_of_a_zone(tmp_path, monkeypatch):
    charges = tmp_path / "charges"
    charges.mkdir()
    monkeypatch.setenv("CHARGES", str(charges))
    kinds = list(islice(cycle(TAKEOVERS), ROUNDS))
    kinds.insert(min(ROUNDS, len(TAKEOVERS)), FaultKind.FAILOVER)
    with ExitStack() as stack:
        banks = stack.enter_context(banks_server())
        urls = start_banks(stack, banks, monkeypatch)
        primary = stack.enter_context(PostgresServer(fsync="off"))
        standby = stack.enter_context(PostgresServer(empty=True))
        standby.follow(primary, synchronous=True)
        url = url_of_all(primary, standby)
        options = ["--set", "synchronous_failover=true"]
        replicas = ReplicaSet(url, "web_checkout:app", tmp_path, options, [primary, standby])
        stack.enter_context(replicas).add(2)
        client = stack.enter_context(connect(url, start=False))
        for index, kind in enumerate(kinds):
            numbers = range(index * ORDERS // len(kinds), (index + 1) * ORDERS // len(kinds))
            starts = [client.start("checkout", {"number": n}, key=str(n)) for n in numbers]
            until(lambda: banks.sql(PREPARED))
            if kind is FaultKind.FAILOVER:
                lose_zone(replicas, primary, standby)
            else:
                with replicas.lose_active(kind):
                    client.submit("tick", {"number": 0}).outcome(WAIT_S)
            # Two in three standbys have newer code than the active replica.
            if index % 3:
                replicas.releases.write_next()
            replicas.add()
            for started in starts:
                started.answer(WAIT_S)
            say(f"{index + 1} {kind}: {sql(urls[1], 'SELECT count(*) FROM entries')} orders booked")
        ended = [client.lookup(key=str(n)).applied() for n in range(ORDERS)]
        codes = Counter(one.answer(WAIT_S).code or "committed" for one in ended)
        until(lambda: banks.sql(PREPARED), 0)
        keys = Counter(change.key for change in client.changes(follow=False))
        ticks = [client.lookup(key=key).outcome(WAIT_S).value for key in keys if "minutes/" in key]
        client.close()
        bring_down(replicas.place)
        books = [
            sql(url, f"SELECT {what}")
            for url in urls
            for what in ("count(*) FROM entries", "sum(balance - 100) FROM accounts")
        ]
        authorized, captured, voided = (
            {path.stem for path in charges.glob(f"*.{what}")}
            for what in ("authorized", "captured", "voided")
        )
        say(f"{dict(codes)}, books {books}, {len(captured)} captures, {len(ticks)} ticks")
        assert codes == {"committed": ORDERS}
        assert books == [ORDERS] * 4
        assert sorted(int(charge.split()[0]) for charge in captured) == list(range(ORDERS))
        assert authorized - voided == captured
        assert [keys[str(n)] for n in range(ORDERS)] == [1] * ORDERS
        assert sorted(ticks) == list(range(min(ticks), max(ticks) + 1))
        assert replicas.problems_after_down() == []
        assert replicas.place.losses() == []
        assert audit(replicas.place.path, client.deployment.app).ok


def test_simultaneous_first_starts_all_succeed(postgres, tmp_path):
    for number in range(FIRST_STARTS):
        folder = tmp_path / str(number)
        folder.mkdir()
        url = f"{postgres.url}&schema=s{number}"
        with ReplicaSet(url, "tallies:app", folder) as pair:
            pair.add(2)
            with connect(url, start=False) as client:
                assert client.submit("add", {}).outcome(WAIT_S).value == 1
            roles = sorted(replica.probe() for replica in pair.members)
            say(f"{number + 1}: {roles}")
            assert roles == [(200, "active"), (200, "standby")]
