"""A flow that has only read at a web service leaves its connection to the flows that need one."""

from contextlib import suppress

import flask
import pytest
import sqlalchemy

from polling import WAIT_S, until
from raytx import Abort, Call, NotYet, Service, StepError

SHORT_MS = 10_000


class SlowCards(Service):
    """Answers no charge until `is_up` is set."""

    name = "cards"

    def __init__(self) -> None:
        super().__init__()
        self.charges = set()
        self.is_up = False

    async def prepare_charge(self, call: Call, request: str) -> str | NotYet:
        self.charges.add(call.reference)
        return request if self.is_up else NotYet("slow", retry_after_ms=100)

    async def commit_charge(self, call: Call, request: str, result: str) -> None: ...

    async def rollback_charge(self, call: Call, request: str, result: str | None) -> None: ...


@pytest.fixture(params=[False, True], ids=["one call", "stays_open"])
def rig(rig, request):
    def search():
        with rig.site.engine.begin() as db:
            return {"found": db.scalar(sqlalchemy.text("SELECT count(*) FROM accounts"))}

    rig.site.plain.post("/search")(search)
    rig.site.plain.get("/jar")(lambda: (dict(flask.request.cookies), dict(flask.request.args)))
    rig.east.stays_open = request.param
    rig.east.connections_max = 1
    rig.cards = SlowCards()
    rig.east.scripts.update(
        get=lambda web: web.get("/accounts/0").json(),
        search=lambda web: web.post("/search").json(),
        missing=lambda web: web.get("/missing"),
        jar=lambda web: web.get("/jar").json(),
        a=lambda web: web.get("/jar?Set-Cookie=a=1;HttpOnly").json(),
        b=lambda web: web.get("/jar?Set-Cookie=b=1").json(),
    )
    return rig


async def in_cash(tx):
    await tx.step("east.add", (0, 10))


def overtaken(rig, function, *arguments, flows=1, other=in_cash):
    """Run another flow while these wait for their charges, and return their values."""
    handles = [rig.submit(function, *arguments) for _ in range(flows)]
    until(lambda: len(rig.cards.charges), flows)
    is_served = rig.run(other, deadline_ms=SHORT_MS).committed
    rig.cards.is_up = True
    outcomes = [handle.applied().answer(WAIT_S) for handle in handles]
    assert is_served is True
    assert [outcome.code for outcome in outcomes] == [""] * flows
    assert len(rig.cards.charges) == flows
    until(rig.prepared, [0, 0])
    return [outcome.value for outcome in outcomes]


@pytest.mark.parametrize("writes", [False, True], ids=["then seals", "then writes"])
@pytest.mark.parametrize("read", ["get", "search", "missing", "a"])
def test_readers_give_way_and_go_on_without_running_again(rig, read, writes):
    async def by_card(tx):
        with suppress(StepError):
            await tx.step("east.call", read)
        await tx.step("cards.charge", "soup")
        if writes:
            await tx.step("east.add", (0, 1))

    overtaken(rig, by_card, flows=3)
    assert rig.balances()[0] == 110 + 3 * writes
    assert len(rig.site.requests) == 4 + 3 * writes


def test_a_charge_stays_although_the_value_behind_it_has_changed(rig):
    async def priced(tx):
        price = await tx.step("east.read", 0)
        await tx.step("cards.charge", str(price))
        return [price, await tx.step("east.add", (0, 1))]

    assert overtaken(rig, priced) == [[100, 111]]


def test_a_flow_whose_write_was_undone_gives_way(rig):
    async def hesitant(tx):
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("east.add", (0, 1))
                raise Abort("NO")
        await tx.step("cards.charge", "soup")

    overtaken(rig, hesitant)
    assert rig.balances()[0] == 110


def test_cookies_follow_their_flow_and_can_still_be_undone(rig):
    async def visit(tx):
        await tx.step("east.call", "a")
        with suppress(Abort):
            async with tx.attempt():
                await tx.step("east.call", "b")
                await tx.step("cards.charge", "soup")
                both = await tx.step("east.call", "jar")
                raise Abort("NO")
        return [both, await tx.step("east.call", "jar")]

    async def stranger(tx):
        if await tx.step("east.call", "jar") != "{}":
            raise Abort("FOREIGN_COOKIES")

    jars = ["{'a': '1', 'b': '1'}", "{'a': '1'}"] if rig.east.stays_open else ["{}", "{}"]
    assert overtaken(rig, visit, other=stranger) == [jars]


def test_a_flow_that_has_written_keeps_its_connection(rig):
    async def writer(tx):
        await tx.step("east.add", (0, 1))
        await tx.step("cards.charge", "soup")

    async def reader(tx):
        await tx.step("east.read", 0)

    handle = rig.submit(writer)
    until(lambda: rig.cards.charges)
    assert rig.run(reader, deadline_ms=700).code == "E_TIMEOUT"
    rig.cards.is_up = True
    assert handle.applied().answer(WAIT_S).committed
    assert rig.balances()[0] == 101
    assert rig.site.requests == ["POST /accounts/0"]
