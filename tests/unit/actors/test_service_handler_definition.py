"""Handlers that could not work are refused when the class or the app is defined."""

from __future__ import annotations

import functools
from collections import namedtuple
from dataclasses import dataclass
from typing import Any, NamedTuple, TypedDict

import pydantic.dataclasses
import pytest
from pydantic import BaseModel, Field, RootModel

from raytx.actors.service import Refused, Service, State
from raytx.application.app import App
from raytx.definitions.definition import Context, Step
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError, ErrorCode


class Seat(BaseModel):
    row: int = 1


def prepare(self: Any, state: State, request: Seat) -> Seat | Refused:
    return request


def finish(self: Any, state: State, request: Seat, result: Seat) -> None: ...


def perform(self: Any, state: State, request: Seat) -> Seat:
    return request


async def ask(self: Any, request: Seat) -> int:
    return request.row


def prepare_asked(self: Any, state: State, request: Seat, answer: int) -> Seat:
    return request


async def async_finish(self: Any, state: State, request: Seat, result: Seat) -> None: ...


async def async_prepare(self: Any, state: State, request: Seat) -> Seat:
    return request


def yielding(self: Any, state: State, request: Seat, result: Seat) -> None:
    yield


async def async_yielding(self: Any, state: State, request: Seat) -> Seat:
    yield request


def prepare_named(self: Any, call: State, request: Seat) -> Seat:
    return request


def finish_named(self: Any, call, request: Seat, result: Seat) -> None: ...


def logged(function):
    """A common decorator, which passes all arguments on."""

    @functools.wraps(function)
    def call(*arguments, **named):
        return function(*arguments, **named)

    return call


def narrow(function):
    @functools.wraps(function)
    def call(self, state):
        return function(self, state, Seat())

    return call


def by_name(self: Any, state: State, request: Seat, *, result: Seat) -> None: ...


def any_number(self: Any, state: State, *requests: Seat) -> Seat: ...


class Finisher:
    def __call__(self, state: State, request: Seat, result: Seat) -> None: ...


PARTS = {"prepare_sit": prepare, "commit_sit": finish, "rollback_sit": finish}


def made(**members):
    return type("Hall", (Service,), {"name": "hall", **PARTS, **members})


def refusal(make):
    with pytest.raises(DefiniteError) as caught:
        make()
    return caught.value


@pytest.mark.parametrize(
    ("members", "member", "remedy"),
    [
        ({"commit_sit": async_finish}, "commit_sit", "write `def commit_sit`"),
        ({"rollback_sit": async_finish}, "rollback_sit", "`async def ask_sit(self, request)`"),
        ({"prepare_sit": async_prepare}, "prepare_sit", "write `def prepare_sit`"),
        ({"perform_tell": async_prepare}, "perform_tell", "write `def perform_tell`"),
        ({"commit_sit": logged(async_finish)}, "commit_sit", "write `def commit_sit`"),
        ({"commit_sit": logged(logged(async_finish))}, "commit_sit", "not all handlers of sit are"),
        ({"commit_sit": yielding}, "commit_sit", "return instead"),
        ({"rollback_sit": logged(yielding)}, "rollback_sit", "return instead"),
        ({"prepare_sit": async_yielding}, "prepare_sit", "write `def prepare_sit`"),
        ({"commit_sit": by_name}, "commit_sit", "drop the * before it"),
        ({"prepare_sit": any_number}, "prepare_sit", "drop the * before it"),
        (
            {"commit_sit": prepare},
            "commit_sit",
            "takes 2 arguments after self, but must take (state, request, result)",
        ),
        (
            {"commit_sit": narrow(finish)},
            "commit_sit",
            "decorator that does not accept the method's arguments",
        ),
        (
            {"commit_sit": staticmethod(finish)},
            "commit_sit",
            "not a staticmethod: write `def commit_sit(self, ...)`",
        ),
        ({"commit_sit": classmethod(finish)}, "commit_sit", "not a classmethod"),
        ({"commit_sit": functools.partialmethod(finish)}, "commit_sit", "not a partialmethod"),
        ({"commit_sit": Finisher()}, "commit_sit", "not a Finisher"),
        ({"commit_sit": None, "comit_sit": finish}, "commit_sit", "rename comit_sit"),
        ({"rollback_sit": None, "rolback_sit": finish}, "rollback_sit", "rename rolback_sit"),
        ({"prepare_sit": None, "prepair_sit": prepare}, "commit_sit", "rename prepair_sit"),
        ({"prepare_sit": prepare_asked, "aks_sit": ask}, "commit_sit", "rename aks_sit"),
        (
            {f"{part}_sitDown": PARTS[f"{part}_sit"] for part in ("prepare", "commit", "rollback")},
            "prepare_sitDown",
            "lower-case",
        ),
        ({"ask_sit": prepare, "prepare_sit": prepare_asked}, "ask_sit", "must be `async def`"),
    ],
)
def test_a_handler_that_is_not_callable_is_refused_and_its_class_is_named(members, member, remedy):
    error = refusal(lambda: made(**members))
    assert error.code == ErrorCode.SERVICE_DEFINITION
    assert error.message.startswith(f"service Hall: {member} ")
    assert remedy in error.message


class Part(Service):
    """A base class whose handlers a subclass inherits."""

    name = "part"

    def prepare_sit(self, state: State, request: Seat) -> Seat:
        return request

    def commit_sit(self, state: State, request: Seat, result: Seat) -> None: ...

    def rollback_sit(self, state: State, request: Seat, result: Seat) -> None: ...


class Mixin:
    async def commit_sit(self, state: State, request: Seat, result: Seat) -> None: ...


def test_inherited_members_are_also_checked():
    assert "commit_sit is `async def`" in refusal(lambda: type("Hall", (Mixin, Part), {})).message
    assert type("Hall", (Part,), {"rollback_sit": logged(Part.rollback_sit)})().operations() == {
        "sit": True
    }


@pytest.mark.parametrize(
    "members",
    [
        {"commit_sit": logged(finish)},
        {"ask_sit": ask, "prepare_sit": prepare_asked},
        {"ask_sit": logged(ask), "prepare_sit": logged(prepare_asked)},
        {"perform_tell": perform},
        {"prepare_sit": prepare_named, "commit_sit": finish_named},
        {
            "prepared_sit": 3,
            "commits": finish,
            "prepare": finish,
            "committed_sit": finish,
            "prepare_X": finish,
        },
    ],
)
def test_valid_handler_definitions_are_accepted(members):
    assert made(**members)().operations()["sit"]


@dataclass
class DataSeat:
    row: int


@pydantic.dataclasses.dataclass
class CheckedSeat:
    row: int


class DictSeat(TypedDict):
    row: int


class TupleSeat(NamedTuple):
    row: int


OldSeat = namedtuple("OldSeat", "row")  # noqa: PYI024


@pytest.mark.parametrize(
    "kind",
    [DataSeat, CheckedSeat, DictSeat, TupleSeat, OldSeat, dict, list, int, Any, Seat | None, None],
)
def test_an_input_must_be_a_pydantic_model(kind):
    error = refusal(lambda: Saga(name="sit", input=kind, steps=[step()]))
    assert error.code == ErrorCode.SAGA_DEFINITION
    assert "`input` must be a pydantic model, `class ...(BaseModel)`" in error.message


def step(**more):
    return Step(
        **{
            "name": "sit",
            "service": "part",
            "request": lambda context: context.input,
            "compensation": "stand",
            **more,
        }
    )


def saga(**more):
    return Saga(**{"name": "sit", "input": Seat, "steps": [step()], **more})


class Lazy(Part):
    def __init__(self) -> None:
        self.rows = 3


@dataclass
class WithFields(Part):
    rows: int = 3


class Connected:
    def __init__(self) -> None:
        self.connection = object()


class AfterMixin(Connected, Part):
    pass


class BelowLazy(Lazy):
    def __init__(self) -> None:
        super().__init__()
        self.seats = 30


class WithoutCall(Part):
    def __init__(self) -> None:
        super().__init__  # noqa: B018 - the mistake


class ReturnsEarly(Part):
    def __init__(self, address: str = "") -> None:
        if not address:
            return
        super().__init__()


@pytest.mark.parametrize("kind", [Lazy, AfterMixin, BelowLazy, WithoutCall, ReturnsEarly])
def test_a_service_that_does_not_call_super_init_is_refused(kind):
    error = refusal(lambda: App(services=[kind()], flows=[]))
    assert error.code == ErrorCode.SERVICE_DEFINITION
    assert f"{kind.__name__}: __init__ must call super().__init__()" in error.message


def test_the_error_for_a_dataclass_suggests_alternatives():
    error = refusal(lambda: App(services=[WithFields()], flows=[]))
    assert "WithFields: __post_init__ must call super().__init__()" in error.message

    @dataclass
    class Corrected(Part):
        rows: int = 3

        def __post_init__(self) -> None:
            super().__init__()

    assert Corrected().bound.keys() == Part().bound.keys()


@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        (lambda: App(services=[Part], flows=[]), "write Part(...)"),
        (lambda: App(services=Part(), flows=[]), "services=[...]"),
        (lambda: App(services=[Part(), "part"], flows=[]), "services has a str"),
        (lambda: App(services=[made], flows=[]), "function made: call it"),
        (lambda: App(services=[Part()], flows=saga()), "flows=[...]"),
        (lambda: App(services=[Part()], flows=[saga]), "function saga: call it"),
        (lambda: App(services=[Part()], flows=[Saga]), "write Saga(...)"),
    ],
)
def test_an_app_with_members_of_the_wrong_type_is_refused(make, remedy):
    error = refusal(make)
    assert error.code in (ErrorCode.SERVICE_DEFINITION, ErrorCode.SAGA_DEFINITION)
    assert remedy in error.message


async def async_request(context: Context) -> Seat:
    return context.input


def yielding_request(context: Context) -> Seat:
    yield context.input


class AsyncBuilder:
    async def __call__(self, context: Context) -> Seat:
        return context.input


class Builder:
    def __call__(self, context: Context) -> Seat:
        return context.input

    def build(self, context: Context) -> Seat:
        return context.input


@pytest.mark.parametrize(
    ("make", "remedy"),
    [
        (lambda: step(request=async_request), "called without await"),
        (lambda: step(request=functools.partial(async_request)), "called without await"),
        (lambda: step(request=AsyncBuilder()), "called without await"),
        (lambda: step(request=yielding_request), "return instead"),
        (
            lambda: step(request=lambda: {"row": 1}),
            "must be a function of the Context alone; it takes ()",
        ),
        (lambda: step(request=lambda context, order: {}), "alone; it takes (context, order)"),
        (lambda: step(request={"row": 1}), "must be a function of the Context; got a dict"),
        (lambda: step(request=Seat), "alone; it takes"),
        (lambda: step(after="stand"), "write after=['stand']"),
        (lambda: saga(steps=[Step]), "write Step(name=..."),
        (lambda: saga(business_key=async_request), "`business_key` is `async def`"),
        (lambda: saga(business_key="row"), "`business_key` must be a function of the input"),
        (lambda: saga(example={"row": 1}), "`example` must be a function of a number"),
        (
            lambda: saga(example=lambda: {"row": 1}),
            "`example` must be a function of a number alone",
        ),
    ],
)
def test_a_saga_that_could_not_run_is_refused(make, remedy):
    error = refusal(make)
    assert error.code == ErrorCode.SAGA_DEFINITION
    assert remedy in error.message


@pytest.mark.parametrize(
    "request_",
    [
        Builder(),
        Builder().build,
        functools.partial(lambda row, context: {"row": row}, 2),
        dict,
        lambda context, row=1: {"row": row},
    ],
)
def test_any_callable_can_be_a_request_builder(request_):
    assert step(request=request_).request is request_


class Hidden(BaseModel):
    row: int = Field(exclude=True)


class Swapped(BaseModel):
    row: int = Field(alias="seat")
    seat: int = Field(alias="chair")


class Rows(RootModel[list[Hidden]]):
    pass


@pytest.mark.parametrize(
    ("model", "told"),
    [
        (Hidden, "Hidden.row is required, but is excluded"),
        (Rows, "Hidden.row is required, but is excluded"),
        (Swapped, "Swapped.row has the alias 'seat'"),
    ],
)
def test_an_input_that_could_never_be_read_back_is_refused(model, told):
    assert told in refusal(lambda: saga(input=model)).message
