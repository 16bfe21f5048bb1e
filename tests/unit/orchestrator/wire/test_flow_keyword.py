"""`flow` works wherever `saga` does, without breaking a program that has its own `flow`."""

import copy
import dataclasses
import inspect
import pickle
from contextlib import suppress
from functools import partial
from importlib import import_module
from typing import get_args, get_type_hints
from unittest.mock import Mock

import msgspec
import pytest
from pydantic import BaseModel

from raytx import App, Change, Client, Flow, Operator, Schedule, TransactionQuery, Tx
from raytx.orchestrator.wire.log_messages import Pin
from raytx.testing import Workload, given

BY = {"who": "ann", "reason": "a test"}
DAILY = {"cron": "0 9 * * *", "input": lambda _: {}}


class Greeting(BaseModel):
    word: str = "flow"


@Flow.define(services=[], example=lambda _: Greeting())
async def greet(tx: Tx, greeting: Greeting) -> None: ...


@Flow.define(services=[])
async def invite(tx: Tx, greeting: Greeting) -> None:
    tx.start(**dict.fromkeys(greeting.word.split(), greet), input=greeting, key="child")


APP = App(flows=[greet, invite])


def public_callables():
    for module in map(import_module, ("raytx", "raytx.testing", "raytx.serve")):
        for public in filter(callable, (getattr(module, name) for name in module.__all__)):
            yield public
            methods = inspect.getmembers(public, inspect.isfunction)
            yield from (method for name, method in methods if not name.startswith("_"))


def parameters_of(function):
    try:
        return inspect.signature(function).parameters
    except ValueError:  # an exception without a constructor of its own
        return {}


def test_every_public_callable_with_the_parameter_saga_takes_flow():
    with_saga = [one for one in public_callables() if "saga" in parameters_of(one)]
    assert {Client.submit, Schedule, TransactionQuery} <= set(with_saga)
    assert [one for one in with_saga if "flow" not in parameters_of(one)] == []


def returned_classes():
    """The public classes, and those that their methods return or their public fields contain."""
    found = set()
    waiting = list(public_callables())
    while waiting:
        one = waiting.pop()
        waiting += get_args(one)
        # Some annotations name classes that are imported only for type checkers.
        with suppress(NameError):
            if inspect.isfunction(one):
                waiting.append(get_type_hints(one).get("return"))
            elif inspect.isclass(one) and one.__module__.startswith("raytx") and one not in found:
                found.add(one)
                waiting += [hint for name, hint in get_type_hints(one).items() if name[0] != "_"]
    return found


def test_every_result_with_the_attribute_saga_has_flow():
    # `App.saga` is a method, which finds a flow by its name.
    classes = returned_classes() - {App}
    with_saga = [one for one in classes if "saga" in (*dir(one), *inspect.get_annotations(one))]
    assert {Change, Pin} <= set(with_saga)
    assert [one for one in with_saga if "flow" not in dir(one)] == []


class StoppedError(Exception):
    """Carries the name with which a method has gone on."""


def name_used_by(method, helper, position, **arguments):
    """Call a method on a mock, up to the helper that gets the flow's name."""

    def stop(*given):
        raise StoppedError(given[position])

    owner = Mock(**{f"{helper}.side_effect": stop, "pauses.return_value.pins": []})
    with pytest.raises(StoppedError) as stopped:
        method(owner, **arguments)
    return stopped.value.args[0]


CALLS = {
    "submit": partial(name_used_by, Client.submit, "_deployed", 0, data={}),
    "start": partial(name_used_by, Client.start, "_start_input", 0, data={}, key="k"),
    "pause": partial(name_used_by, Operator.pause, "_change_pause", 1, **BY),
    "resume": partial(name_used_by, Operator.resume, "_change_pause", 1, **BY),
    "pin": partial(name_used_by, Operator.pin, "_versions_of", 0, version=1, **BY),
    "unpin": partial(name_used_by, Operator.unpin, "_versions_of", 0, **BY),
    "Schedule": lambda **named: Schedule("daily", **DAILY, **named).flow,
    "TransactionQuery": lambda **named: TransactionQuery(**named).flow,
    "Workload": lambda **named: Workload(APP, **named).flow.name,
    "submitted": lambda **named: given(APP).submitted(data={}, **named).submissions[0].saga,
}


@pytest.mark.parametrize("call", CALLS.values(), ids=CALLS)
def test_either_word_names_the_flow_and_both_are_refused(call):
    assert call(flow="greet") == "greet"
    assert call(saga="greet") == "greet"
    with pytest.raises(TypeError, match="give the flow once"):
        call(flow="greet", saga="greet")


@pytest.mark.parametrize("word", ["flow", "saga"])
def test_a_flow_starts_another_by_either_word(word):
    ended = given(APP).submitted(invite, {"word": word}).expect("COMMITTED")
    assert len(ended.committed(greet)) == 1


def test_a_start_with_both_words_fails_its_flow():
    given(APP).submitted(invite, {"word": "flow saga"}).expect("ABORTED", "E_FLOW_FAILED")


@pytest.mark.parametrize(
    ("call", "missing"),
    [
        (lambda: Client.submit(Mock(), data={}), "flow"),
        (lambda: Client.submit(Mock(), "greet"), "data"),
        (lambda: Client.start(Mock(), flow="greet", key="k"), "data"),
        (lambda: Tx.start(Mock(), flow="greet", key="k"), "input"),
        (lambda: Operator.pin(Mock(), flow="greet", **BY), "version"),
        (lambda: given(APP).submitted(flow="greet"), "data"),
        (lambda: Schedule("daily", **DAILY), "flow"),
    ],
)
def test_a_missing_argument_is_named(call, missing):
    with pytest.raises(TypeError, match=f"required argument: '{missing}'"):
        call()


def test_a_query_keeps_its_fields():
    query = TransactionQuery("open", flow="greet")
    assert (
        query == TransactionQuery("open", "greet") == TransactionQuery("open", "greet", flow=None)
    )
    assert "flow" not in msgspec.structs.asdict(query)
    assert msgspec.structs.replace(query, saga="invite").flow == "invite"
    assert pickle.loads(pickle.dumps(query)) == copy.deepcopy(query) == query
    with pytest.raises(TypeError, match="saga"):
        TransactionQuery("open", "greet", flow="invite")


def test_a_schedule_keeps_its_fields_and_their_defaults():
    schedule = Schedule("daily", flow="greet", **DAILY)
    fields = dataclasses.fields(schedule)
    defaults = {one.name: one.default for one in fields if one.default is not dataclasses.MISSING}
    assert vars(schedule) == {"name": "daily", "saga": "greet", **DAILY, **defaults}
    assert dataclasses.replace(schedule, saga="invite").flow == "invite"


def test_a_subclass_keeps_a_flow_of_its_own():
    class OwnQuery(TransactionQuery, frozen=True):
        flow: int = 0

    @dataclasses.dataclass(frozen=True)
    class OwnSchedule(Schedule):
        flow: int
        pressure: int

    class OwnWorkload(Workload):
        def __init__(self):
            self.flow = 7
            super().__init__(APP, "greet")

    for own in (OwnQuery(saga="greet", flow=7), OwnSchedule("daily", "greet", 7, 1, **DAILY)):
        assert (own.saga, own.flow) == ("greet", 7)
    assert OwnWorkload().flow == 7
