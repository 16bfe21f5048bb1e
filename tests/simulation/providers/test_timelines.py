"""What `raytx show` says of a provider's step agrees with the provider's own books."""

from __future__ import annotations

import io
import re
from collections import Counter, defaultdict
from contextlib import closing
from dataclasses import dataclass, field, replace

from rich.console import Console

from raytx import App, Flow, Refused, Service, Tx
from raytx.actors.service import Call
from raytx.admin.deployed import open_log
from raytx.admin.timeline.chart import TrackPhase, tracks
from raytx.admin.timeline.history import join_timeline
from raytx.admin.timeline.wording import for_people
from raytx.cli.show import render
from raytx.testing import Simulator, Workload
from raytx.testing.simulation.fault_options import Options
from samples import sample
from simulation.checkout import Held, Purchase, Stock
from simulation.engine.place import SimulatedPlace

ORDERS = sample(40, long=200)
FAULTS = Options(
    transactions=10,
    spread_ms=2_000,
    deadline_ms=4_000,
    shards=2,
    cancel=0.2,
    lose=0.02,
    double=0.02,
    hang=0.1,
    kills=1,
    attempts_max=3,
    resolve=1.0,
)
# What the provider has done for each transaction: "held", "captured" and "released".
BOOKS = defaultdict(set)
CLAIMS = {
    "held": (r"\bPREPARED\b", TrackPhase.HELD),
    "captured": (r"\bCOMMITTED\b", TrackPhase.COMMIT),
    # The bar of a rollback shows the attempt to undo, which also follows an unanswered call.
    "released": (r"\bROLLED_BACK\b", None),
}


class Cards(Service):
    name = "cards"
    call_ms_max = 2_000

    async def prepare_charge(self, call: Call, request: Purchase) -> Held | Refused:
        if request.number % 5 == 0:
            raise ConnectionError("503")
        if request.number % 7 == 3:
            return Refused("DECLINED")
        BOOKS[call.transaction].add("held")
        return Held(number=request.number)

    async def commit_charge(self, call: Call, request: Purchase, result: Held) -> Refused | None:
        if request.number % 5 == 1:
            return Refused("EXPIRED")
        BOOKS[call.transaction].add("captured")
        return None

    async def rollback_charge(self, call: Call, request: Purchase, result: Held | None) -> None:
        if request.number % 5 == 2 and result is not None:
            raise ValueError("the void has failed")
        if "held" in BOOKS[call.transaction]:
            BOOKS[call.transaction].add("released")


cards = Cards()
stock = Stock()


@Flow.define(services=[cards, stock], example=lambda number: Purchase(number=number))
async def buy(tx: Tx, purchase: Purchase) -> None:
    await tx.step(cards.prepare_charge, purchase)
    await tx.step(stock.prepare_hold, Purchase(number=purchase.number // 4))


@dataclass
class Comparison:
    orders: int = 0
    states: Counter = field(default_factory=Counter)
    false_claims: list = field(default_factory=list)

    def add(self, timeline, books):
        self.orders += 1
        sheet = io.StringIO()
        Console(file=sheet, width=300).print(render(timeline))
        lines = re.findall(r"^charge +cards .*|charge: .*", sheet.getvalue(), re.MULTILINE)
        said = "\n".join(lines)
        own = [track for track in tracks(for_people(timeline), 0) if track.step == "charge"]
        phases = {span.phase for track in own for span in track.spans}
        self.states.update(set(re.findall(r"\b[A-Z_]{7,}\b", said)))
        for effect, (word, phase) in CLAIMS.items():
            if effect not in books and (re.search(word, said) or phase in phases):
                self.false_claims.append((effect, said))


class Compared(Workload):
    def __init__(self, books_of):
        super().__init__(App(flows=[buy]), "buy")
        self.books_of = books_of
        self.found = Comparison()

    def watch(self, cluster):
        BOOKS.clear()
        cluster.final_checks.append(lambda: self._compare(cluster))

    def _compare(self, cluster):
        place = SimulatedPlace(cluster.stores)
        with open_log(place) as log, closing(cards.reader(place.read_service("cards"))) as ledger:
            for txn in cluster.decisions:
                timeline = join_timeline(self.app, log, {"cards": ledger}, txn)
                if timeline.saga:
                    self.found.add(timeline, self.books_of(txn))


def compared(books_of, orders):
    workload = Compared(books_of)
    simulator = Simulator(workload, on_disk=True)
    seed = 0
    while workload.found.orders < orders:
        run = simulator.run(seed, replace(FAULTS, first_example=seed * FAULTS.transactions))
        assert run.violation is None, run.violation
        seed += 1
    return workload.found


def test_a_timeline_claims_nothing_that_the_provider_has_not_done():
    found = compared(lambda txn: BOOKS[txn], ORDERS)
    assert found.false_claims == []
    for state in ("COMMITTED", "ROLLED_BACK", "REFUSED", "UNANSWERED", "RESOLVED_BY_HAND"):
        assert found.states[state] >= ORDERS / 40, found.states


def test_the_comparison_notices_each_kind_of_false_claim():
    found = compared(lambda _: set(), sample(20, long=40))
    assert {effect for effect, _ in found.false_claims} == set(CLAIMS)
