"""A club whose flows use every feature of long-lived processes, as a workload for the simulator."""

from datetime import UTC, datetime, timedelta

from pydantic import BaseModel

from raytx import (
    Abort,
    App,
    Event,
    Flow,
    Refused,
    RollbackOrder,
    Saga,
    Schedule,
    SerializableService,
    Service,
    State,
    Step,
    StepFailed,
    Tx,
    WaitTimeout,
)

MONTH = timedelta(days=30)


class Entry(BaseModel):
    name: str
    amount: int = 1


class Ledger(SerializableService):
    name = "ledger"

    def transact_add(self, state: State, request: Entry) -> Entry | Refused:
        if request.amount < 0:
            return Refused("NEGATIVE", request.name)
        state[request.name] = state.get(request.name, 0) + request.amount
        state["total"] = state.get("total", 0) + request.amount
        return Entry(name=request.name, amount=state["total"])


class Seats(Service):
    name = "seats"

    def prepare_hold(self, state: State, request: Entry) -> Entry | Refused:
        if request.amount < 0:
            return Refused("NEGATIVE", request.name)
        return request

    def commit_hold(self, state: State, request: Entry, _result: Entry) -> None:
        state[request.name] = state.get(request.name, 0) + request.amount

    def rollback_hold(self, state: State, request: Entry, _result: Entry) -> None:
        pass

    def perform_greet(self, state: State, request: Entry) -> Entry:
        state[f"greeted {request.name}"] = state.get(f"greeted {request.name}", 0) + 1
        return request


class Membership(BaseModel):
    member: str
    month: int = 0
    # The month in which the fee is refused; never by default.
    broke_in: int = -1

    @property
    def key(self) -> str:
        return f"{self.member}/{self.month}"


class Answer(BaseModel):
    accepted: bool


class Withdrawal(BaseModel):
    reason: str


ledger = Ledger()
seats = Seats()
answer = Event("answer", Answer)
withdrawn = Event("withdrawn", Withdrawal)


async def renew(tx: Tx, membership: Membership) -> datetime:
    amount = -1 if membership.month == membership.broke_in else 1
    await tx.step(ledger.transact_add, Entry(name=membership.key, amount=amount))
    following = membership.model_copy(update={"month": membership.month + 1})
    tx.start(renewal, following, key=following.key, at=tx.now + MONTH)
    tx.after_commit(seats.perform_greet, Entry(name=membership.key))
    return tx.now


async def meet(tx: Tx, party: Entry) -> list[str]:
    """Collect answers until three friends have accepted, or the host withdraws."""
    closes = tx.now + timedelta(seconds=8 if party.amount % 2 else 86_400)
    friends: list[str] = []
    for number in range(6):
        try:
            got = await tx.receive(answer, withdrawn, timeout=closes - tx.now)
        except WaitTimeout:
            break
        if isinstance(got.body, Withdrawal):
            if not got.item:
                raise Abort("WITHDRAWN")
            amount = -1
        else:
            amount = 1
            friends += [got.item] if got.body.accepted else []
        if number % 2 or amount < 0:
            try:
                await tx.step(seats.prepare_hold, Entry(name=got.item, amount=amount))
            except StepFailed:
                await tx.sleep(timedelta(milliseconds=50))
        if len(friends) == 3:
            break
    await tx.step(ledger.transact_add, Entry(name=party.name))
    return friends


async def reply(tx: Tx, friend: Entry) -> None:
    host, _, name = friend.name.partition("+")
    tx.signal(answer, Answer(accepted=friend.amount > 0), key=f"party {host}", item=name)


async def enrol(tx: Tx, member: Entry) -> None:
    """Start a membership, a party with its guests, and a saga now and another one later."""
    entries = [Entry(name=f"{member.name}-{n}") for n in range(3)]
    await tx.gather(*(tx.step(seats.prepare_hold, one) for one in entries), limit=2)
    tx.start(
        renewal, Membership(member=member.name, broke_in=member.amount), key=f"{member.name}/0"
    )
    tx.start("party", member, key=f"party {member.name}")
    for name in "ab":
        friend = Entry(name=f"{member.name}+{name}")
        tx.start(rsvp, friend, key=friend.name, at=tx.now if name == "a" else None)
    tx.signal(answer, Answer(accepted=True), key=f"party {member.name}", item="host")
    later = tx.now + (MONTH if member.amount % 2 else timedelta(seconds=2))
    tx.start(booking, entries[0], key=f"booking {member.name}", at=later)
    # A wound may restart the flow here, and must not duplicate the starts above.
    await tx.step(ledger.transact_add, Entry(name=member.name, amount=member.amount))


def example(number: int) -> Entry:
    return Entry(name=f"m{number}", amount=number % 5 - 1 if number % 10 != 0 else 2)


renewal = Flow(
    name="renewal",
    input=Membership,
    run=renew,
    services=[ledger, seats],
    example=lambda number: Membership(member=f"r{number}"),
)
party = Flow(
    name="party",
    input=Entry,
    run=meet,
    services=[ledger, seats],
    events=[answer, withdrawn],
    rollback_order=RollbackOrder.REVERSED,
    example=lambda number: Entry(name=f"p{number}", amount=number),
)
rsvp = Flow(name="rsvp", input=Entry, run=reply, services=[])
enrolment = Flow(
    name="enrolment", input=Entry, run=enrol, services=[ledger, seats], example=example
)
booking = Saga(
    name="booking",
    input=Entry,
    steps=[
        Step(name="hold", service="seats", request=lambda at: at.input, compensation="release"),
        Step(name="add", service="ledger", request=lambda at: at.input, after=["hold"]),
    ],
)
# The simulator's clock starts at 22:13:20 UTC, so the first schedule ticks soon.
schedules = [
    Schedule("often", booking, cron="* * * * *", input=lambda at: Entry(name=f"{at:%H:%M}")),
    Schedule(
        "nightly",
        "booking",
        cron="30 1 * * *",
        zone="Europe/London",
        input=lambda at: Entry(name=f"night {at.astimezone(UTC).date()}"),
        missed="last",
    ),
]
app = App(
    services=[ledger, seats], flows=[enrolment, renewal, party, rsvp, booking], schedules=schedules
)
