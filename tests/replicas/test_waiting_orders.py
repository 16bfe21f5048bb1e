"""Orders with a subflow wait and end on Ray, through kills, a takeover and a deploy.

Set ORDERS for a longer run, and pass -s to see its progress.
"""

import os
import signal
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from functools import partial
from itertools import cycle

import psycopg
import pytest

from manual import ROOT
from polling import until
from raytx import connect
from raytx.admin.audit.auditor import audit
from raytx.deploy.start_stop import bring_down
from raytx.loadgen.chaos.fault_plan import FaultKind
from raytx.loadgen.chaos.replica_set import ReplicaSet
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.testing.postgres_server import PostgresServer
from samples import sample
from signals import innermost_pid, send_signal
from tests import food_orders, kitchen_app
from tests.served_apps import served

ORDERS = int(os.environ.get("ORDERS", sample("24", long="48")))
PATIENCE_S = 600
# What happens to each order in turn, and the code with which it must end.
FATES = {"accept": "", "reject": "REJECTED", "cancel": "E_CANCELLED", "expire": "E_WAIT_TIMEOUT"}
# The actor that each round kills, or the way in which it loses the active replica.
FAULTS = sample(
    ("open_order", "shard", FaultKind.NODE, FaultKind.ROLLOUT),
    long=(
        *("open_order", "shard", "orders", FaultKind.NODE),
        *("log", "kitchen", "open_order", FaultKind.ROLLOUT),
    ),
)
BUSY = "SELECT count(*) FROM pg_prepared_xacts"


def say(text):
    print(time.strftime("%X"), text, flush=True)  # noqa: T201


class FoodRun(ExitStack):
    def __init__(self, folder, monkeypatch):
        super().__init__()
        self.charges = folder / "charges"
        self.fates = dict[str, str]()
        self.charges.mkdir()
        enter = self.enter_context
        options = {"max_prepared_transactions": "64", "fsync": "off"}
        self.tables = {name: enter(PostgresServer(**options)) for name in ("orders", "tickets")}
        self.tables["orders"].sql(food_orders.SCHEMA)
        monkeypatch.setenv("CHARGES", str(self.charges))
        monkeypatch.setenv("PYTHONPATH", str(ROOT), prepend=os.pathsep)
        monkeypatch.setenv("RAYTX_ORDERS_URL", self.tables["orders"].url)
        for name in ("URL", "BASE_URL", "SECRET"):
            # These are removed again after the test.
            monkeypatch.setenv(f"RAYTX_KITCHEN_{name}", "")
        enter(served("kitchen", self.tables["tickets"], kitchen_app))
        url = enter(PostgresServer(fsync="off")).url
        self.replicas = enter(ReplicaSet(url, "food_shop:app", folder))
        self.replicas.add(2)
        self.client = enter(connect(url, start=False))

    def place(self, count):
        """Start further orders. Those that expire wait for a second, and the others for an hour."""
        keys = [f"o{number}" for number in range(len(self.fates), len(self.fates) + count)]
        self.fates |= zip(keys, cycle(FATES), strict=False)
        waits_s = [1 if self.fates[key] == "expire" else 3_600 for key in keys]
        orders = ({"id": key, "wait_s": wait_s} for key, wait_s in zip(keys, waits_s, strict=True))
        for handle in [self.client.start("order", order, key=order["id"]) for order in orders]:
            handle.answer(PATIENCE_S)
        return keys

    def decide(self, keys):
        """Send the verdicts and cancels, and return functions that wait for their answers."""
        cancel = self.client.cancel
        signal = partial(self.client.signal, food_orders.verdict)
        return [
            cancel(key=key).outcome
            if self.fates[key] == "cancel"
            else signal(self.fates[key] == "accept", key=key).answer
            for key in keys
            if self.fates[key] != "expire"
        ]

    def kill(self, role):
        """Kill an actor as soon as an order is writing to a database."""
        statuses = self.client.deployment.statuses(60)
        (pid, *_) = (status["pid"] for status in statuses if role in status["name"])
        (process,) = (one for one in self.replicas.active().processes() if _has_pid(one, pid))
        until_s = time.monotonic() + 5
        while time.monotonic() < until_s and not self.tables["tickets"].sql(BUSY):
            time.sleep(0.002)
        send_signal(process, signal.SIGKILL)

    def check_waiting(self, keys):
        """Wait until only sleepers are open, and lock all rows at once."""
        waiting = {key for key in keys if self.fates[key] != "expire"}

        def counts():
            with closing(LogReader(self.replicas.place.read_log())) as log:
                return sum(log.sleeper_counts().values()), log.open_count()

        until(counts, (len(waiting), 0), timeout_s=PATIENCE_S)
        for table, server in self.tables.items():
            states = self.states(table, "FOR UPDATE NOWAIT")
            assert {key for key, state in states.items() if state == "PENDING"} == waiting
            assert server.sql(BUSY) == 0
        assert sorted(self.holds("authorized") - self.holds("captured", "voided")) == sorted(
            waiting
        )
        say(f"{len(waiting)} orders wait, and no row is locked")

    def states(self, table, lock=""):
        with psycopg.connect(self.tables[table].url) as db:
            return dict(db.execute(f"SELECT id, state FROM {table} {lock}"))

    def holds(self, *states):
        found = [path.name.split()[0] for one in states for path in self.charges.glob(f"*.{one}")]
        assert len(found) == len(set(found))
        return set(found)


def _has_pid(process, pid):
    """Whether a process has this id in its replica's namespace."""
    with suppress(OSError):
        return innermost_pid(process.pid) == pid
    return False


@pytest.mark.needs_ray
def test_rows_and_holds_match_the_outcomes(postgres_installed, tmp_path, monkeypatch):
    waiting = []
    with FoodRun(tmp_path, monkeypatch) as run:
        for number, fault in enumerate(FAULTS):
            if fault is FaultKind.ROLLOUT:
                run.replicas.releases.write_next()
                run.replicas.add()
            count = ORDERS * (number + 1) // len(FAULTS) - len(run.fates)
            # The fault meets the subflows of new orders, and the ends of earlier orders.
            placed = run.place(count)
            answers = run.decide(waiting)
            if isinstance(fault, FaultKind):
                with run.replicas.lose_active(fault):
                    pass
            else:
                run.kill(fault)
            for answer in answers:
                answer(PATIENCE_S)
            say(f"round {number + 1}: {fault}")
            waiting = placed
            run.check_waiting(waiting)
        run.decide(waiting)
        ended = {key: run.client.lookup(key=key).applied() for key in run.fates}
        codes = {key: handle.answer(PATIENCE_S).code for key, handle in ended.items()}
        run.check_waiting([])
        run.client.close()
        bring_down(run.replicas.place)
        say(f"{len(codes)} outcomes: {Counter(codes.values())}")
        assert codes == {key: FATES[fate] for key, fate in run.fates.items()}
        due = {
            key: "PENDING CANCELLED" if code else "PENDING ACCEPTED" for key, code in codes.items()
        }
        assert run.states("orders") == run.states("tickets") == due
        assert run.holds("captured") == {key for key, code in codes.items() if not code}
        assert run.holds("voided") == {key for key, code in codes.items() if code}
        assert run.replicas.problems_after_down() == []
        assert audit(run.replicas.place.path, run.client.deployment.app).ok
