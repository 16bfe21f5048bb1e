"""`Flow.define`, and apps that collect their services."""

import inspect
import pickle
import re
from copy import copy, deepcopy
from dataclasses import fields, replace
from functools import partial, wraps
from typing import Annotated

import pytest
from pydantic import BaseModel
from typing_extensions import TypeAliasType

from raytx import (
    Abort,
    App,
    DefiniteError,
    Flow,
    Saga,
    SerializableService,
    State,
    Step,
    Subflow,
    Tx,
)
from raytx.definitions.flow import FlowOptions
from raytx.deploy.in_process.loaded_code import digest_of_loaded
from raytx.testing import given


class Mark(BaseModel):
    text: str = "a"


class Board(SerializableService):
    def __init__(self, name):
        self.name = name
        super().__init__()

    def transact_write(self, state: State, text: str) -> int:
        state["text"] = state.get("text", "") + text
        return len(state["text"])


board = Board("board")
archive = Board("archive")
spare = Board("spare")
define = Flow.define(services=[board])


@define
async def write(tx: Tx, mark: Mark, times: int = 1) -> Mark:
    """Write on the board."""
    return Mark(text=str(await tx.step(board.transact_write, mark.text * times)))


@Flow.define(services=[archive])
async def wipe(tx: Tx, mark: Mark) -> None: ...


writing = Subflow(do=write, undo=wipe)


@Flow.define(services=[writing])
async def lecture(tx: Tx, mark: Mark) -> None: ...


def refused(text):
    return pytest.raises(DefiniteError, match=re.escape(text))


def logged(function):
    @wraps(function)
    async def wrapper(*arguments):
        return await function(*arguments)

    return wrapper


def test_the_flow_takes_the_place_of_its_function():
    assert write.name == "write"
    assert write.input == Mark
    assert write.value_type == Mark
    assert write.__name__ == "write"
    assert write.__doc__ == "Write on the board."
    assert list(inspect.signature(write).parameters) == ["tx", "mark", "times"]
    assert all(map(callable, [copy(lecture), deepcopy(wipe), replace(write, version=2)]))


def test_the_decorator_takes_every_other_argument_of_the_constructor():
    arguments = {field.name for field in fields(Flow) if field.init}
    assert arguments - {"input", "run", "services"} == FlowOptions.__annotations__.keys()
    second = Flow.define(services=[], name="draw", version=2, deadline_ms=5)(write)
    assert second.name == "draw"
    assert second.version == 2
    assert second.deadline_ms == 5
    assert not write.has_own_deadline


def test_a_constructed_flow_is_not_callable():
    flow = Flow(name="draw", input=Mark, run=write, services=[board])
    assert not callable(flow)
    assert flow.run is write.run


@pytest.mark.parametrize("annotation", ["Mark", Annotated[Mark, 1], TypeAliasType("Alias", Mark)])
@pytest.mark.parametrize("wrap", [logged, partial])
def test_the_input_is_found_behind_wrappers_and_aliases(annotation, wrap):
    async def run(tx: "OnlyForTypeCheckers", mark: annotation): ...  # noqa: F821

    assert Flow.define(services=[], name="run")(wrap(run)).input is Mark


def test_a_called_flow_commits_or_aborts_with_its_caller():
    @define
    async def twice(tx: Tx, mark: Mark) -> str:
        written = await write(tx, mark=mark, times=2)
        if mark.text == "no":
            raise Abort("NO")
        return written.text

    scenario = given(App(flows=[twice])).submitted(twice, Mark(text="no"), key="no")
    ended = scenario.submitted(twice, Mark(), key="yes").run()
    ended.expect("no", "ABORTED", "NO")
    assert ended.stored("board") == {"text": "aa"}


def test_a_flow_without_an_app_is_pickled_by_its_name():
    assert pickle.loads(pickle.dumps(write)) is write


renamed = Flow.define(name="renamed", services=write.services)(write.run)


def test_a_flow_is_pickled_although_its_variable_and_function_differ():
    assert pickle.loads(pickle.dumps(renamed)) is renamed


def test_a_change_in_a_called_flow_is_a_change_of_the_loaded_code():
    def digest(text):
        @define
        async def helper(tx: Tx, mark: Mark):
            return text

        @define
        async def caller(tx: Tx, mark: Mark):
            await helper(tx, mark)

        return digest_of_loaded(App(flows=[caller]))

    assert digest("a") == digest("a") != digest("b")


async def bare(tx, mark): ...
async def plain(tx, mark: dict): ...
async def optional(tx, mark: Mark | None): ...
async def inputless(tx): ...
async def method(self, tx: Tx, mark: Mark): ...
def blocking(tx, mark: Mark): ...
async def unresolved(tx, mark: "Later"): ...  # noqa: F821
async def _private(tx, mark: Mark): ...


@pytest.mark.parametrize("run", [bare, plain, optional, inputless, method, blocking])
def test_a_wrong_signature_is_answered_with_the_right_one(run):
    with refused(f"write `async def {run.__name__}(tx: Tx, order: Order)`"):
        define(run)


@pytest.mark.parametrize(
    ("mistake", "remedy"),
    [
        (lambda: Flow.define(bare), "write @Flow.define(services=[...])"),
        (Flow.define, "write @Flow.define(services=[...])"),
        (lambda: Flow.define([board]), "write @Flow.define(services=[...])"),
        (lambda: Flow.define(services=[], event=[]), "no argument `event`: it takes services"),
        (lambda: Flow.define(services=[], version=2)(write), 'a version of: add name="..."'),
        (lambda: Flow.define(services=[write])(wipe), "the flow 'write': list its Subflow"),
        (lambda: type("Own", (Flow,), {}).define(services=[]), "write Own(name=..."),
        (lambda: define(unresolved), "'Later' is not defined): define or import"),
        (lambda: define(_private), 'pass name="..."'),
        (lambda: App(flows=[bare]), "put @Flow.define(services=[...]) above it"),
        (lambda: App([board], [logged(write)]), "above any other decorator"),
        (lambda: App(flows=write), "write flows=[...]"),
        (lambda: App(flows=[], extra_services=spare), "write extra_services=[...]"),
        (lambda: App([board], [], extra_services=[spare]), "already a complete list"),
        (lambda: App(flows=[write], extra_services=[Board("board")]), "create 'board' only once"),
        (lambda: App(flows=[lecture, copy(write)]), "version 1 is defined twice"),
        (lambda: App(services=[], flows=[write]), "add it to App(services=...)"),
        (lambda: given(App(flows=[write])).submitted(wipe, {}), "App(flows=[..., wipe])"),
    ],
)
def test_a_wrong_declaration_says_what_to_write(mistake, remedy):
    with refused(remedy):
        mistake()


@pytest.mark.parametrize(
    ("use", "remedy"),
    [
        (lambda tx: tx.start(replace(wipe, name="w"), {}, key="k"), "App(flows=[..., wipe])"),
        (lambda tx: tx.step(write, {}), "'write' is a flow: call it with `tx`"),
    ],
)
def test_a_wrong_use_of_another_flow_says_what_to_write(use, remedy):
    @define
    async def user(tx: Tx, mark: Mark) -> None:
        use(tx)

    ended = given(App(flows=[user])).submitted(user, {}, key="one").run()
    assert remedy in ended._outcome("one").message


def test_an_app_collects_each_service_and_subflow_once():
    newer = replace(wipe, version=2)
    app = App(flows=[lecture, write, newer], extra_services=[spare, board])
    assert app.flows == [lecture, write, newer, wipe]
    assert sorted(one.name for one in app.services) == ["archive", "board", "spare", "write"]
    assert replace(app).services == app.services


def test_the_services_of_a_saga_are_not_collected():
    step = Step(name="write", service="board", operation="write", request=lambda _: "a")
    saga = Saga(name="old", input=Mark, steps=[step])
    with refused("add it to App(extra_services=...)"):
        App(flows=[saga])
    assert App(flows=[saga], extra_services=[board]).services == [board]
