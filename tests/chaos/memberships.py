"""Renews 1,000 memberships 12 times each during `raytx chaos`, and checks every month's charge.

Run it from tests/chaos: `python memberships.py [--postgres]`. A schedule enrols the members, and
a month lasts a few seconds. Every tenth member is declined in one month, and every tenth other
member cancels one month.
"""

import argparse
import json
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack, closing, suppress
from datetime import timedelta
from pathlib import Path

from pydantic import BaseModel

from raytx import App, Flow, RaytxError, Refused, Schedule, Service, State, Tx, connect
from raytx.actors import shop
from raytx.actors.runtime.stored_state.store_reader import StoreReader
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.engines import place_at
from raytx.testing.postgres_server import PostgresServer

MEMBERS = 1_000
RENEWALS = 12
MONTH = timedelta(seconds=4)
DECLINED_IN = 5
CANCELLED_IN = 9


class Month(BaseModel):
    member: int
    number: int

    @property
    def key(self) -> str:
        return f"member-{self.member}/{self.number}"


class Everyone(BaseModel):
    """The input of the flow that enrols all members."""


class Fees(Service):
    name = "fees"

    def prepare_charge(self, state: State, request: Month) -> Month | Refused:
        if request.member % 10 == 0 and request.number == DECLINED_IN:
            return Refused("DECLINED")
        return request

    def commit_charge(self, state: State, request: Month, result: Month) -> None:
        state[request.key] = state.get(request.key, 0) + 1

    def rollback_charge(self, state: State, request: Month, result: Month) -> None: ...


async def renew(tx: Tx, month: Month) -> None:
    await tx.step(fees.prepare_charge, month)
    if month.number < RENEWALS:
        following = Month(member=month.member, number=month.number + 1)
        tx.start("renewal", following, key=following.key, at=tx.now + MONTH)


async def enrol(tx: Tx, _: Everyone) -> None:
    """Start all first months. At later ticks, these starts join the existing transactions."""
    for first in (Month(member=member, number=0) for member in range(MEMBERS)):
        tx.start("renewal", first, key=first.key, at=tx.now)


fees = Fees()
app = App(
    services=[*shop.app.services, fees],
    flows=[
        *shop.app.flows,
        Flow(name="renewal", input=Month, run=renew, services=[fees]),
        Flow(name="enrol", input=Everyone, run=enrol, services=[]),
    ],
    opening=shop.app.opening,
    schedules=[Schedule("enrolment", "enrol", cron="* * * * *", input=lambda _: Everyone())],
)


def cancel_some(data: str, chaos: subprocess.Popen[bytes]) -> None:
    """Cancel one month of some members, once the first of those months is asleep."""
    keys = [Month(member=member, number=CANCELLED_IN).key for member in range(1, MEMBERS, 10)]
    while chaos.poll() is None:
        time.sleep(0.5)
        with suppress(RaytxError):
            with closing(LogReader(place_at(data).read_log())) as log:
                if not log.load(keys, []):
                    continue
            if not place_at(data).running():
                continue
            with connect(data) as client:
                for handle in [client.cancel(key=key) for key in keys]:
                    handle.outcome(60)
            return


def check(data: str) -> dict[str, int]:
    place = place_at(data)
    with closing(StoreReader(place.read_service("fees"))) as store:
        charged = dict(store.state())
    counts = {"charges": sum(charged.values()), "declined": 0, "cancelled": 0, "wrong": 0}
    with closing(LogReader(place.read_log())) as log:
        for member in range(MEMBERS):
            has_ended = False
            for key in (Month(member=member, number=n).key for n in range(RENEWALS + 1)):
                stored = log.by_key(key)
                code = stored.decided.code if stored and stored.decided else "MISSING"
                is_right = stored is None if has_ended else code in ("", "DECLINED", "E_CANCELLED")
                counts["wrong"] += not is_right or charged.get(key, 0) != (code == "")
                counts["declined"] += code == "DECLINED"
                counts["cancelled"] += code == "E_CANCELLED"
                has_ended |= bool(code)
    return counts


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--postgres", action="store_true", help="use a temporary server")
    parser.add_argument("--minutes", default="3")
    options = parser.parse_args()
    with ExitStack() as stack:
        data = str(Path(stack.enter_context(tempfile.TemporaryDirectory())) / "data")
        if options.postgres:
            data = stack.enter_context(PostgresServer()).url
        command = [sys.executable, "-m", "raytx.cli.main", "chaos", "--app", "memberships:app"]
        command += ["--data", data, "--shards", "2", "--concurrency", "32"]
        with subprocess.Popen([*command, "--minutes", options.minutes]) as chaos:
            cancel_some(data, chaos)
        counts = check(data)
    sys.stdout.write(json.dumps(counts) + "\n")
    is_meaningful = counts["declined"] == MEMBERS // 10 and counts["cancelled"]
    return chaos.returncode or int(bool(counts["wrong"]) or not is_meaningful)


if __name__ == "__main__":
    sys.exit(main())
