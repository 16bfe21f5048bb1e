"""If a saga's input model differs between client and deployment, errors name the lost field."""

from __future__ import annotations

import sys
import threading
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import msgspec
import pytest

from polling import WAIT_S
from raytx import App, DefiniteError, connect
from raytx.application.input_shape import FieldCheck, Shape, shape_of
from raytx.client import client as client_module
from raytx.client.client import Client
from raytx.deploy.connection.attachment import Deployment
from raytx.deploy.gateway_client import GatewayTransport
from system.deploy.small_deployment import SmallDeployment

MODULE = """
from pydantic import BaseModel, Field
from raytx import App, Saga, Service, Step

class Guest(BaseModel):
    name: str = ""

class Room(BaseModel):
    beds: int = 1

class Stay(BaseModel):
    nights: int = 1
    guest: Guest | None = None
    rooms: list[Room] = []
    by_floor: dict[str, Room] = {}
    then: "Stay | None" = None

class Desk(Service):
    name = "desk"

    def prepare_note(self, state, request: Guest) -> Guest: return request
    def commit_note(self, state, request: Guest, result: Guest) -> None: ...
    def rollback_note(self, state, request: Guest, result: Guest) -> None: ...

step = Step(name="note", service="desk", request=lambda _: {}, compensation="strike")
app = App(services=[Desk()], flows=[Saga(name="stay", input=Stay, steps=[step])])
"""
ONLY_DEPLOYED = "is a field of the input in the deployment but not in this process.*importlib"
ONLY_HERE = "is a field of the input in this process but not in the deployment.*deploy it"


def added(field: str, to: str) -> str:
    return MODULE.replace(f"class {to}(BaseModel):", f"class {to}(BaseModel):\n    {field}")


def inserted(code: str, *, into: str, before: str) -> str:
    return into.replace(f"class {before}", f"{code}class {before}")


WITH_PETS = added("pets: int = 0", to="Stay")
WITH_COTS = added("cots: int = 0", to="Room")
PLAIN_ROOM = "class Room(BaseModel):"
# The edited module, an input with the new field, and its name
EDITS: dict[str, tuple[str, dict[str, Any], str]] = {
    "new field": (WITH_PETS, {"pets": 2}, "pets"),
    "renamed field": (MODULE.replace("nights", "days"), {"days": 3}, "days"),
    "nested field": (added("diet: str = ''", to="Guest"), {"guest": {"diet": "vegan"}}, "diet"),
    "in a list": (WITH_COTS, {"rooms": [{}, {"cots": 1}]}, "cots"),
    "in a dict": (WITH_COTS, {"by_floor": {"2": {"cots": 1}}}, "cots"),
    "in itself": (WITH_PETS, {"then": {"then": {"pets": 2}}}, "then.then.pets"),
    "renamed model": (
        WITH_COTS.replace("Room", "Suite"),
        {"rooms": [{"beds": 2, "cots": 1}]},
        "rooms.cots",
    ),
    "alias": (
        added("late: bool = Field(False, alias='lateArrival')", to="Stay"),
        {"lateArrival": True},
        "late(Arrival)?",
    ),
    "name of an outer field": (
        added("nights: int = 0", to="Room"),
        {"rooms": [{"nights": 2}]},
        "nights",
    ),
    "name of an inner field": (added("name: str = ''", to="Stay"), {"name": "Retreat"}, "name"),
    "alias given by name": (
        added(
            "model_config = {'populate_by_name': True}; late: bool = Field(False, alias='lateIn')",
            to="Stay",
        ),
        {"late": True},
        "late",
    ),
    "validation alias": (
        added("late: bool = Field(False, validation_alias='lateArrival')", to="Stay"),
        {"lateArrival": True},
        "late(Arrival)?",
    ),
}


def module_of(source: str) -> Any:
    module = ModuleType("stays")
    # pydantic resolves quoted annotations through `sys.modules`.
    with pytest.MonkeyPatch.context() as changed:
        changed.setitem(sys.modules, "stays", module)
        exec(compile(source, "stays.py", "exec", dont_inherit=True), module.__dict__)
    return module


def deployed_shapes(source: str) -> dict[str, Shape]:
    app: App = module_of(source).app
    return {saga.name: shape_of(saga) for saga in app.flows}


@pytest.fixture
def edited(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., tuple[Client, SmallDeployment]]]:
    """Connect a program with one version of the module to a deployment with another."""

    def make(*, here: str, deployed: str) -> tuple[Client, SmallDeployment]:
        monkeypatch.setitem(sys.modules, "stays", module_of(here))
        fields = deployed_shapes(deployed)
        deployment = SmallDeployment(tmp_path, app="stays:app", input_shapes=fields)
        stack.callback(deployment.stop)
        return stack.enter_context(connect(tmp_path)), deployment

    with ExitStack() as stack:
        yield make


@pytest.fixture
def reload(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Restart a deployment with new code; `meanwhile` runs when the client has lost it."""
    noticed = threading.Event()
    lost = GatewayTransport._lost

    def note_loss(self):
        lost(self)
        noticed.set()

    monkeypatch.setattr(GatewayTransport, "_lost", note_loss)

    def run(
        deployment: SmallDeployment, source: str, meanwhile: Callable[[], None] = lambda: None
    ) -> None:
        deployment.begin_restart()
        try:
            assert noticed.wait(WAIT_S)
            meanwhile()
        finally:
            fields = deployed_shapes(source)
            deployment.record = msgspec.structs.replace(deployment.record, input_shapes=fields)
            deployment.end_restart()

    return run


def submit_commits(client: Client, data: Any) -> bool:
    return client.submit("stay", data).outcome(WAIT_S).committed


@pytest.mark.parametrize("edit", EDITS)
def test_a_field_that_this_program_would_drop_is_named(edited, edit: str) -> None:
    source, data, field = EDITS[edit]
    client, _ = edited(here=MODULE, deployed=source)
    with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: .*{field}' {ONLY_DEPLOYED}"):
        client.submit("stay", data)
    assert submit_commits(client, {"guest": {"name": "Ida"}})


@pytest.mark.parametrize(("here", "deployed"), [(WITH_PETS, MODULE), (MODULE, WITH_PETS)])
def test_a_program_whose_module_has_changed_is_told_that_it_is_stale(
    edited, tmp_path: Path, here: str, deployed: str
) -> None:
    client, _ = edited(here=here, deployed=deployed)
    file = tmp_path / "stays.py"
    file.write_text(deployed)
    sys.modules["stays"].__file__ = str(file)
    with pytest.raises(DefiniteError, match=r"This process is stale.*restart") as caught:
        client.submit("stay", {"guest": {"name": "Ida"}, "pets": 1})
    assert "deploy it" not in caught.value.message


def test_a_program_that_lacks_a_deployed_saga_is_told_that_it_is_stale(edited) -> None:
    client, _ = edited(here=MODULE, deployed=MODULE.replace('name="stay"', 'name="visit"'))
    with pytest.raises(DefiniteError, match=r"E_UNKNOWN_SAGA: .*This process is stale"):
        client.submit("visit", {})


@pytest.mark.parametrize("edit", EDITS)
def test_a_field_that_the_deployment_would_drop_is_named(edited, edit: str) -> None:
    source, data, field = EDITS[edit]
    client, _ = edited(here=source, deployed=MODULE)
    model = sys.modules["stays"].Stay
    for given in (data, model(**data)):
        with pytest.raises(DefiniteError, match=f"E_INVALID_INPUT: .*{field}' {ONLY_HERE}"):
            client.submit("stay", given)
    assert submit_commits(client, model(guest={"name": "Ida"}))


def appended(stays: Any) -> Any:
    stay = stays.Stay()
    stay.rooms.append(stays.Room(cots=1))
    return stay


@pytest.mark.parametrize(
    ("room", "make"),
    [
        (PLAIN_ROOM, lambda stays: {"rooms": [stays.Room(cots=1)]}),
        (PLAIN_ROOM, lambda _: {"rooms": deque([{"cots": 1}])}),
        (PLAIN_ROOM, lambda _: {"rooms": {"a": {"cots": 1}}.values()}),
        (PLAIN_ROOM, appended),
        (
            "import dataclasses\n@dataclasses.dataclass\nclass Room:",
            lambda stays: stays.Stay(rooms=[stays.Room(cots=1)]),
        ),
        (
            f"{PLAIN_ROOM}\n    def __iter__(self): return iter(range(self.beds))",
            lambda stays: {"rooms": [stays.Room(cots=1)]},
        ),
    ],
    ids=["model in a list", "deque", "values", "appended", "dataclass", "own __iter__"],
)
def test_a_dropped_field_is_found_in_any_container(edited, room: str, make) -> None:
    client, _ = edited(here=WITH_COTS.replace(PLAIN_ROOM, room), deployed=MODULE)
    with pytest.raises(DefiniteError, match=f"'rooms.cots' {ONLY_HERE}"):
        client.submit("stay", make(sys.modules["stays"]))


def test_an_input_that_contains_itself_is_invalid(edited) -> None:
    client, _ = edited(here=MODULE, deployed=WITH_PETS)
    data: dict[str, Any] = {}
    data["then"] = data
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
        client.submit("stay", data)


def test_a_dict_key_is_not_treated_as_a_field(edited) -> None:
    client, _ = edited(here=MODULE, deployed=WITH_PETS)
    assert submit_commits(client, {"by_floor": {"pets": {}}})


def test_mutually_recursive_models_are_compared(edited) -> None:
    # With this many models, a comparison that followed every path would never end.
    count = 14
    union = " | ".join(f"Rule{number}" for number in range(count))
    rules = "".join(
        f"class Rule{number}(BaseModel):\n    part{number}: '{union} | None' = None\n"
        for number in range(count)
    )
    source = added("rule: Rule0 | None = None", to="Stay")
    source = inserted(rules, into=source, before="Guest")
    source = inserted("Stay.model_rebuild()\n", into=source, before="Desk")
    client, _ = edited(here=source, deployed=source.replace(f"part{count - 1}", "last"))
    with pytest.raises(DefiniteError, match=f"'rule.part0.part7.last' {ONLY_DEPLOYED}"):
        client.submit("stay", {"rule": {"part0": {"part7": {"last": None}}}})


@pytest.mark.parametrize("tries_meanwhile", [False, True])
def test_the_first_submit_after_a_reload_is_checked_against_the_new_code(
    edited, reload, tries_meanwhile: bool
) -> None:
    client, deployment = edited(here=MODULE, deployed=MODULE)

    def sends_nothing() -> None:
        with pytest.raises(DefiniteError, match="nights"):
            client.submit("stay", {"nights": "many"})

    assert submit_commits(client, {"nights": 2})
    reload(deployment, WITH_PETS, sends_nothing if tries_meanwhile else lambda: None)
    with pytest.raises(DefiniteError, match=f"'pets' {ONLY_DEPLOYED}"):
        client.submit("stay", {"pets": 2})


def test_a_forked_process_learns_of_a_reload_before_its_first_use(edited, reload) -> None:
    client, deployment = edited(here=MODULE, deployed=MODULE)
    inherited = client.deployment.for_child_process()
    reload(deployment, WITH_PETS)
    assert inherited.current_input_shapes() == deployed_shapes(WITH_PETS)


@pytest.mark.parametrize("tries_meanwhile", [False, True])
def test_a_refused_field_is_accepted_after_the_recommended_reload(
    edited, reload, tries_meanwhile: bool
) -> None:
    client, deployment = edited(here=WITH_PETS, deployed=MODULE)

    def assert_refused() -> None:
        with pytest.raises(DefiniteError, match=f"'pets' {ONLY_HERE}"):
            client.submit("stay", {"pets": 2})

    assert_refused()
    reload(deployment, WITH_PETS, assert_refused if tries_meanwhile else lambda: None)
    assert submit_commits(client, {"pets": 2})


def test_a_check_made_by_another_thread_during_a_reload_is_not_cached(
    edited, reload, monkeypatch: pytest.MonkeyPatch
) -> None:
    client, deployment = edited(here=WITH_PETS, deployed=MODULE)

    def overtaken(*arguments: Any) -> FieldCheck:
        monkeypatch.setattr(client_module, "FieldCheck", FieldCheck)
        reload(deployment, WITH_PETS)
        assert submit_commits(client, {"pets": 1})
        return FieldCheck(*arguments)

    monkeypatch.setattr(client_module, "FieldCheck", overtaken)
    assert submit_commits(client, {"nights": 2})
    assert submit_commits(client, {"pets": 2})


def test_while_the_database_is_unavailable_the_last_known_run_is_used(edited) -> None:
    client, deployment = edited(here=MODULE, deployed=MODULE)
    back = threading.Event()

    def hang_like_a_dead_database() -> bool:
        return back.wait()

    place: Any = SimpleNamespace(is_shared=True, path=Path(), running=hang_like_a_dead_database)
    attached = Deployment(place, deployment.record, client.deployment.app)
    shapes = deployed_shapes(WITH_PETS)
    attached.update(msgspec.structs.replace(deployment.record, input_shapes=shapes))
    attached.connected(None)
    try:
        assert attached.current_input_shapes() == shapes
    finally:
        back.set()
