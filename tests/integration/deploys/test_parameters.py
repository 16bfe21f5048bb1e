"""Deploys that change a handler's parameters while flows sleep and their steps are open."""

# ruff: noqa: F811 - the tests take an imported fixture

import pytest

from polling import WAIT_S, until
from raytx import DefiniteError, connect
from raytx.admin.timeline.history import timeline
from raytx.deploy.check.app_definitions import definitions_of
from raytx.deploy.check.deploy_check import check_app
from system.deploy.check.hostel_releases import APP, hostel  # noqa: F401 - a fixture

pytestmark = pytest.mark.usefixtures("prompt_stops")

SOURCE = """
from decimal import Decimal
from pydantic import BaseModel
from raytx import App, Call, Event, Flow, NotYet, SerializableService, Service, State, Tx

class Stay(BaseModel):
    guest: str
    price: Decimal = Decimal("9.50")

calls = []
is_up = False

def note(call, *arguments):
    calls.append((call.idempotency_key, *arguments))

class Beds(SerializableService):
    name = "beds"

    def transact_book(self, state: State, sale: tuple[Stay, str]) -> None:
        stay, password = sale
        state[stay.guest] = password

    def transact_air(self, state: State, _request: None) -> None: ...

    def query_has(self, state: State, sale: tuple[Stay, str]) -> bool:
        stay, password = sale
        return state.get(stay.guest) == password

class Till(Service):
    name = "till"

    async def prepare_hold(self, call: Call, sale: tuple[Stay, str]) -> int | NotYet:
        stay, password = sale
        note(call, stay, password)
        return 7 if is_up or stay.guest != "calling" else NotYet("busy")

    async def commit_hold(self, call: Call, sale: tuple[Stay, str], result: int) -> None:
        stay, password = sale
        note(call, stay, password)

    async def rollback_hold(
        self, call: Call, sale: tuple[Stay, str], result: int | None
    ) -> None: ...

    async def perform_mail(self, call: Call, sale: tuple[Stay, str]) -> NotYet | None:
        stay, password = sale
        note(call, stay, password)
        return None if is_up else NotYet("busy")

beds = Beds()
till = Till()
left = Event("left", None)

# The deadline must outlast the stop between two releases, which is long on a busy machine.
@Flow.define(services=[beds, till], events=[left], deadline_ms=600_000)
async def visit(tx: Tx, stay: Stay) -> None:
    await tx.step(till.prepare_hold, (stay, "sesame"))
    await tx.step(beds.transact_book, (stay, "sesame"))
    await tx.step(beds.transact_air, None)
    tx.after_commit(till.perform_mail, (stay, "sesame"))
    if stay.guest == "sleeping":
        await tx.wait(left)

app = App(flows=[visit])
"""
TUPLE = ()
UNPACKED = (
    ("sale: tuple[Stay, str]", "stay: Stay, password: str"),
    ("        stay, password = sale\n", ""),
    (', (stay, "sesame"))', ', stay, "sesame")'),
    (", _request: None", ""),
    ("transact_air, None", "transact_air"),
)
OPTIONAL = (
    *UNPACKED,
    ("password: str)", "password: str, nights: int = 1)"),
    ("password: str, result", "password: str, nights: int, result"),
    ("state: State) -> None", "state: State, minutes: int = 5) -> None"),
)
GUESTS = ("sleeping", "calling", "mailing")


class Deploys:
    def __init__(self, hostel):
        self.hostel = hostel
        hostel.source = SOURCE

    def start(self, edits):
        self.app = self.hostel.load(*edits)
        self.module = self.app.flows[0].run.__globals__
        if self.hostel.place.path.exists():
            check_app(self.hostel.place, self.app, definitions_of(self.app, APP, ""), [])
        return connect(self.hostel.place.path, app=self.app, in_process=True)

    def leave_open(self, edits):
        """Stop with a flow asleep, a prepare unanswered, and an after-commit step due."""
        with self.start(edits) as client:
            handles = [client.submit("visit", {"guest": one}, key=one) for one in GUESTS]
            self.sleeper = handles[0].waiting().answer(WAIT_S).transaction
            until(lambda: len(self.calls()), 5)
        return self.calls()

    def calls(self):
        return {(key, repr(arguments)) for key, *arguments in self.module["calls"]}


@pytest.mark.parametrize(
    ("old", "new"),
    [(TUPLE, UNPACKED), (UNPACKED, TUPLE), (UNPACKED, OPTIONAL), (TUPLE, OPTIONAL)],
    ids=["unpack", "roll back", "add an optional parameter", "both"],
)
def test_open_steps_continue_with_their_keys(hostel, old, new) -> None:
    deploys = Deploys(hostel)
    before = deploys.leave_open(old)
    with deploys.start(new) as client:
        deploys.module["is_up"] = True
        client.signal("left", None, key="sleeping").answer(WAIT_S)
        for guest in GUESTS:
            assert client.lookup(key=guest).outcome(WAIT_S).committed
            stay = deploys.module["Stay"](guest=guest)
            assert client.query(deploys.module["beds"].query_has, stay, "sesame").answer(WAIT_S)
            assert not client.query("beds", "has", stay, "other").answer(WAIT_S)
        # Each guest has one prepare, one commit and one mail, whichever release has sent them.
        until(lambda: len(before | deploys.calls()), 9)
    repeated = {key.rpartition("-")[2] for key, _ in before & deploys.calls()}
    assert repeated >= {"prepare", "perform"}


def test_a_deploy_that_swaps_parameters_is_refused(hostel) -> None:
    deploys = Deploys(hostel)
    deploys.leave_open(UNPACKED)
    swapped = ("stay: Stay, password: str", "password: str, stay: Stay")
    with pytest.raises(DefiniteError, match=r"had the parameters \(stay, password\)"):
        deploys.start((*UNPACKED, swapped, ('stay, "sesame")', '"sesame", stay)')))


@pytest.mark.parametrize("edit", [("= 1)", "= 2)"), ('"sesame")', '"sesame", 2)')])
def test_a_deploy_that_changes_an_optional_argument_is_refused(hostel, edit) -> None:
    deploys = Deploys(hostel)
    deploys.leave_open(OPTIONAL)
    with pytest.raises(DefiniteError, match="a different request for hold"):
        deploys.start((*OPTIONAL, edit))


def test_the_timeline_names_the_arguments_and_hides_a_password(hostel) -> None:
    deploys = Deploys(hostel)
    deploys.leave_open(UNPACKED)
    shown = timeline(hostel.place.path, deploys.app, deploys.sleeper)
    request = {"stay": {"guest": "sleeping", "price": "9.50"}, "password": "[redacted]"}
    assert [step.request for step in shown.steps[:2]] == [request, request]
    assert "sesame" not in repr(shown)


def test_a_missing_argument_aborts_the_flow_before_any_call(hostel) -> None:
    deploys = Deploys(hostel)
    with deploys.start((*UNPACKED, ('hold, stay, "sesame"', "hold, stay"))) as client:
        outcome = client.submit("visit", {"guest": "ann"}).outcome(WAIT_S)
        with pytest.raises(DefiniteError, match=r"query_has takes the arguments \(stay, passw"):
            client.query(deploys.module["beds"].query_has, "sesame")
    assert "till.prepare_hold takes the arguments (stay, password), but got 1" in outcome.message
    assert not deploys.calls()
