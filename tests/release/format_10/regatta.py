"""The app of a regatta: unnamed migrations, and work without a caller that was aborted, parked or skipped.

Its steps and models must stay as they are: the data in `format_10` and `format_11` was made with it, and every later version runs it.
"""

from __future__ import annotations

import os
from datetime import timedelta
from functools import partial

from raytx import App, Context, Flow, Saga, Schedule, Step, Tx
from release.club import Counter, Member, add, rower

HAS_BUG = bool(os.environ.get("REGATTA_HAS_BUG"))


class Entries(Counter):
    state_migrations = (lambda key, value: {key: value * 100}, partial(add, 1), partial(add, 2))


def _request(context: Context) -> Member:
    assert not HAS_BUG
    return context.input


async def await_rower(tx: Tx, member: Member) -> None:
    await tx.wait(rower, timeout=timedelta(seconds=1))


async def open_regatta(tx: Tx, member: Member) -> None:
    tx.start(call, member, key="aborted")
    tx.start(entry, member, key="parked")


entry = Saga(name="entry", input=Member, steps=[Step(name="count", service="entries", request=_request)])
call = Flow(name="call", input=Member, run=await_rower, services=[], events=[rower])
heat = Schedule("heat", entry, cron="* * * * *", input=lambda _: {})
app = App(services=[Entries("entries")], flows=[entry, call, Flow(name="open", input=Member, run=open_regatta, services=[])], schedules=[heat])
