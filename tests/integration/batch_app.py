"""A billing run whose provider writes each call to a file."""

import asyncio
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import Abort, App, BatchResult, Call, Flow, Refused, Service, Turns, Tx


class Due(BaseModel):
    folder: str
    person: str
    sleep_s: int = 0


class Night(BaseModel):
    folder: str
    sleep_s: int = 0


class Report(BatchResult):
    folder: str


class Cards(Service):
    name = "cards"
    keys_kept_ms = 86_400_000

    async def prepare_charge(self, call: Call, due: Due) -> Refused | None:
        note(due.folder, "charges", f"{due.person} {call.idempotency_key}")
        return Refused("DECLINED") if due.person == "broke" else None

    commit_charge = None

    async def rollback_charge(self, call: Call, due: Due, result: None) -> None: ...

    async def query_people(self, call: Call, folder: str) -> list[str]:
        while Path(folder, "closed").exists():  # noqa: ASYNC240
            await asyncio.sleep(0.02)
        return lines(folder, "people")


def note(folder: str, name: str, line: str) -> None:
    with Path(folder, name).open("a") as file:
        print(line, file=file)


def lines(folder: str, name: str) -> list[str]:
    path = Path(folder, name)
    return path.read_text().splitlines() if path.exists() else []


cards = Cards()
turns = Turns()


@Flow.define(services=[turns, cards], labels=lambda due: {"person": due.person})
async def renew(tx: Tx, due: Due) -> None:
    if due.sleep_s and due.person.startswith("slow"):
        await tx.sleep(timedelta(seconds=due.sleep_s))
    await turns.take(tx, f"account/{len(due.person)}")
    await tx.step(cards.prepare_charge, due)


@Flow.define(services=[])
async def report(tx: Tx, result: Report) -> Report:
    return result


@Flow.define(services=[cards])
async def nightly(tx: Tx, night: Night) -> None:
    people = await tx.step(cards.query_people, night.folder)
    due = {f"renew/{one}": Due(person=one, **night.model_dump()) for one in people}
    tx.start_all(renew, due, key="report", then=report, input=Report(folder=night.folder))


class Vouchers(Service):
    name = "vouchers"
    keys_kept_ms = 86_400_000

    async def prepare_redeem(self, call: Call, person: str) -> None: ...

    commit_redeem = None

    async def rollback_redeem(self, call: Call, person: str, result: None) -> Refused | None:
        return Refused("SPENT")

    async def perform_pay_out(self, call: Call, person: str) -> None: ...


vouchers = Vouchers()


@Flow.define(services=[turns, vouchers])
async def get_stuck(tx: Tx, due: Due) -> None:
    """Park a rollback or, for the person "paid", the whole flow."""
    await turns.take(tx, f"account/{len(due.person)}")
    if due.person == "paid":
        await tx.step(vouchers.perform_pay_out, due.person)
        raise ValueError("a bug")
    await tx.step(vouchers.prepare_redeem, due.person)
    raise Abort("NO")


app = App(flows=[nightly, renew, report, get_stuck])
