"""An app goes through release 2, a rollback and a restore, by the manual's commands alone."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from integration.project_commands import raytx
from polling import WAIT_S, until

APP = """
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Call, Flow, Service, Tx

# The mock provider keeps one file for each idempotency key, outside the deployment's data.
BOOKS = Path({books!r})


class Bill(BaseModel):
    customer: str
    cents: int = 500


class Cards(Service):
    name = "cards"
    call_ms_max = 5_000

    async def prepare_charge(self, call: Call, request: Bill) -> Bill:
        (BOOKS / call.idempotency_key).write_text(f"{{request.customer}} {{request.cents}}")
        return request

    async def commit_charge(self, call: Call, request: Bill, result: Bill) -> None: ...

    async def rollback_charge(self, call: Call, request: Bill, result: Bill | None) -> None:
        (BOOKS / f"{{call.reference}}-prepare").unlink(missing_ok=True)


async def collect(tx: Tx, bill: Bill) -> None:
    await tx.step(cards.prepare_charge, bill)


async def renew(tx: Tx, bill: Bill) -> None:
    tx.start("collect", bill, key=f"collect/{{bill.customer}}")


cards = Cards()
sagas = [
    Flow(name="collect", input=Bill, run=collect, services=[cards]),
    Flow(name="renew", input=Bill, run=renew, services=[]),
]
{release}
app = App(services=[cards], flows=sagas)
"""
WRONG_FEE = """
async def collect_more(tx: Tx, bill: Bill) -> None:
    await tx.step(cards.prepare_charge, Bill(customer=bill.customer, cents=2 * bill.cents))

sagas.append(Flow(name="collect", version=2, input=Bill, run=collect_more, services=[cards]))
"""
CANCEL_KEY = """
import sys, raytx
raytx.connect(sys.argv[1], start=False).cancel(key=sys.argv[2]).outcome(60)
"""


def submit(data: Path, saga: str, customer: str, *, expect: int = 0) -> None:
    order = {"flow": saga, "key": f"{saga}/{customer}", "input": {"customer": customer}}
    path = data.with_name("order.json")
    path.write_text(json.dumps(order))
    raytx(data, "submit", str(path), expect=expect)


def cancel_key(data: Path, key: str) -> None:
    command = [sys.executable, "-c", CANCEL_KEY, str(data), key]
    subprocess.run(command, cwd=data.parent, check=True, timeout=WAIT_S)


def work_to_answer(data: Path) -> list[object]:
    """Return the parked work, once the calls of the lost run have ended."""
    found = raytx(data, "reconcile")
    return [] if found["next"].startswith("wait") else found["parked"]


@pytest.mark.needs_ray
def test_the_provider_charges_nobody_twice(tmp_path: Path) -> None:
    data, restored, backup, books = (tmp_path / one for one in ("data", "new", "backup", "books"))
    books.mkdir()

    def release(code: str = "") -> None:
        (tmp_path / "billing_shop.py").write_text(APP.format(books=str(books), release=code))

    def charges() -> list[str]:
        return sorted(one.read_text() for one in books.iterdir())

    try:
        release()
        raytx(data, "up", "--app", "billing_shop:app", "--no-dashboard")
        submit(data, "collect", "ann")
        release(WRONG_FEE)
        raytx(data, "reload")
        submit(data, "collect", "bob")

        raytx(data, "pin", "collect", "--version", "1", "--reason", "the fee is wrong")
        submit(data, "collect", "cy")
        raytx(data, "reload", "--previous", "--check")
        raytx(data, "reload", "--previous")
        raytx(data, "unpin", "collect")
        release()
        before = ["ann 500", "bob 1000", "cy 500"]
        assert charges() == before

        # The pause keeps two renewals pending in the backup. Only one of them runs afterwards.
        raytx(data, "pause", "--flow", "collect", "--reason", "maintenance")
        submit(data, "renew", "di")
        submit(data, "renew", "ed")
        raytx(data, "backup", str(backup))
        cancel_key(data, "collect/ed")
        raytx(data, "resume", "--flow", "collect")
        submit(data, "collect", "flo")
        lost = [*before, "di 500", "flo 500"]
        until(charges, lost)
        raytx(data, "down")

        shutil.copytree(backup, restored, symlinks=True)
        raytx(restored, "up", "--no-dashboard")
        raytx(restored, "resume", "--flow", "collect")
        until(lambda: len(work_to_answer(restored)), 2)
        assert (raytx(restored, "status")["healthy"], charges()) == (False, lost)
        for work in raytx(restored, "reconcile")["parked"]:
            is_served = f"{work['key'].removeprefix('collect/')} 500" in charges()
            raytx(restored, "cancel" if is_served else "retry", work["transaction"])
        assert raytx(restored, "list", "--key", "collect/flo")["transactions"] == []
        cancel_key(restored, "collect/flo")
        # The caller's retry of the lost key aborts.
        submit(restored, "collect", "flo", expect=1)

        until(lambda: raytx(restored, "list", "--state", "open")["transactions"], [])
        assert charges() == sorted([*lost, "ed 500"])
        # New orders are held until the loss is closed.
        assert not raytx(restored, "status")["healthy"]
        assert raytx(restored, "reconcile", "--close", "--yes")["closed"]
        assert charges() == sorted([*lost, "ed 500"])
        assert raytx(restored, "status")["healthy"]
        assert raytx(restored, "audit")["ok"]
    finally:
        for location in (data, restored):
            raytx(location, "down")
