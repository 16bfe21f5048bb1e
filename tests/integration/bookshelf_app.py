"""A library whose flow `run` does what its job lists, so that a test can combine any features."""

from datetime import timedelta

from raytx import (
    Abort,
    App,
    BatchResult,
    Call,
    Event,
    Flow,
    Saga,
    Service,
    State,
    Step,
    Subflow,
    Turns,
    Tx,
)

DAY = timedelta(days=1)
# The provider's calls in this process, and the actions that it cannot serve for now.
calls: list[tuple[str, str, int]] = []
broken: set[str] = set()


class Job(BatchResult):
    """As a `BatchResult`, this can also be the input of `then`."""

    parts: list[str] = []
    reader: str = "ann"
    # The job of a subflow or a successor, or those of a batch's children.
    inner: list[Job] = []
    then: str = "report"


def job_of(*parts: str, **fields: object) -> Job:
    return Job(parts=parts, **fields)


class Shelf(Service):
    name = "shelf"

    def prepare_lend(self, state: State, reader: str, count: int = 2) -> None:
        state["lent"] = state.get("lent", 0) + count

    def commit_lend(self, state: State, result: None) -> None: ...

    def rollback_lend(self, state: State, reader: str, count: int, result: None) -> None:
        state["lent"] -= count

    def query_lent(self, state: State, times: int, plus: int = 100) -> int:
        return state.get("lent", 0) * times + plus


class Bank(Service):
    name = "bank"
    keys_kept_ms = DAY

    async def perform_pay(self, call: Call, reader: str, cents: int = 5) -> str:
        return serve("pay", reader, cents)

    async def prepare_hold(self, call: Call, reader: str, cents: int = 5) -> str:
        return serve("hold", reader, cents)

    async def commit_hold(self, call: Call, reader: str, cents: int, result: str) -> None:
        serve("capture", reader, cents)

    async def rollback_hold(self, call: Call, reader: str, cents: int, result: str | None) -> None:
        serve("void", reader, cents)


def serve(action: str, reader: str, cents: int) -> str:
    calls.append((action, reader, cents))
    if action in broken:
        raise ValueError("the bank's answer cannot be read")
    return f"receipt of {reader}"


shelf = Shelf()
bank = Bank()
turns = Turns()
go = Event("go", None)


async def turn(tx: Tx, job: Job) -> None:
    await turns.take(tx, job.reader)


async def batch(tx: Tx, job: Job) -> None:
    children = {f"child/{number}": one for number, one in enumerate(job.inner)}
    tx.start_all("run", children, key="all", then=job.then)


async def successor(tx: Tx, job: Job) -> None:
    tx.start("run", job.inner[0], key="next")


async def abort(tx: Tx, job: Job) -> None:
    raise Abort("NO")


PARTS = {
    "turn": turn,
    "gathered turn": lambda tx, job: tx.gather(turn(tx, job)),
    "batch": batch,
    "gathered batch": lambda tx, job: tx.gather(batch(tx, job), PARTS["lend"](tx, job)),
    "lend": lambda tx, job: tx.step(shelf.prepare_lend, job.reader),
    "hold": lambda tx, job: tx.step(bank.prepare_hold, job.reader),
    "pay": lambda tx, job: tx.step(bank.perform_pay, job.reader),
    "subflow": lambda tx, job: tx.step(errand.prepare, *job.inner),
    "successor": successor,
    "wait": lambda tx, _: tx.wait(go),
    "sleep": lambda tx, _: tx.sleep(2 * DAY),
    "abort": abort,
}


async def do_parts(tx: Tx, job: Job) -> None:
    for part in job.parts:
        await PARTS[part](tx, job)


@Flow.define(services=[])
async def report(tx: Tx, result: BatchResult) -> tuple[int, dict[str, int]]:
    return result.committed, result.aborted


do_errand = Flow(name="errand", input=Job, run=do_parts, services=[turns, shelf, bank])
errand = Subflow(do=do_errand, undo=None)
run = Flow(
    name="run",
    input=Job,
    run=do_parts,
    services=[turns, shelf, bank, errand],
    events=[go],
    labels=lambda job: {"reader": job.reader},
)
lend = Step(
    name="lend", service="shelf", request=lambda c: ("all", c.input.committed), compensation="undo"
)
tally = Saga(name="tally", input=BatchResult, steps=[lend])
app = App(flows=[run, report, tally])
