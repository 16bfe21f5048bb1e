"""`@repeatable` marks one handler of a provider, and is refused anywhere else."""

import functools

import pytest

from raytx import Call, DefiniteError, HttpService, SerializableService, Service, State, repeatable
from raytx.wire.messages import Kind


def traced(handler):
    @functools.wraps(handler)
    async def wrapper(*arguments):
        return await handler(*arguments)

    return wrapper


class Machines(Service):
    name = "machines"
    commit_start = None

    async def prepare_start(self, call: Call, size: int = 1) -> str:
        return "m1"

    async def rollback_start(self, call: Call, result: str) -> None: ...


def marked(service):
    return {name: set(operation.repeatable) for name, operation in service.bound.items()}


def test_the_mark_survives_other_decorators_in_either_order():
    class Traced(Machines):
        @repeatable
        @traced
        async def perform_outer(self, call: Call) -> None: ...

        @traced
        @repeatable
        async def perform_inner(self, call: Call) -> None: ...

        @repeatable
        def perform_plain(self, call: Call, size: int = 2) -> None: ...

    service = Traced()
    performs = {name: {"perform"} for name in ("outer", "inner", "plain")}
    assert marked(service) == {"start": set(), **performs}
    assert service.bound["plain"].is_repeatable(Kind.PERFORM)


def test_the_mark_is_inherited_but_reaches_no_base_class_and_no_override():
    class Marked(Machines):
        rollback_start = repeatable(Machines.rollback_start)

    class Heir(Marked): ...

    class Overriding(Marked):
        async def rollback_start(self, call: Call, result: str) -> None:
            await super().rollback_start(call, result)

    found = [marked(cls())["start"] for cls in (Machines, Marked, Heir, Overriding)]
    assert found == [set(), {"rollback"}, {"rollback"}, set()]
    assert Marked().bound["start"].needs_result


def test_an_ask_a_query_and_a_shared_method_can_be_marked():
    class Mixed(Service):
        name = "mixed"

        @repeatable
        async def ask_note(self, text: str) -> None: ...

        def perform_note(self, state: State, text: str, answer: None) -> None: ...

        @repeatable
        def query_price(self, call: Call) -> int:
            return 1

        @repeatable
        def delete(self, call: Call) -> None: ...

        perform_delete = delete

    assert all(one.is_repeatable(Kind.PERFORM) for one in Mixed().bound.values())


def with_state(self, state: State, count: int) -> None: ...


def with_call(self, call: Call) -> None: ...


@pytest.mark.parametrize(
    ("base", "name", "method"),
    [
        (Service, "perform_count", with_state),
        (Service, "query_count", with_state),
        (Service, "void", with_call),
        (SerializableService, "transact_count", with_state),
    ],
)
def test_the_mark_is_refused_where_it_has_no_meaning(base, name, method):
    with pytest.raises(DefiniteError, match=f"{name} is marked @repeatable"):
        type("Wrong", (base,), {"name": "wrong", name: repeatable(method)})


@pytest.mark.parametrize("target", [Machines, staticmethod(with_call), None])
def test_only_a_function_can_be_marked(target):
    with pytest.raises(DefiniteError, match="@repeatable cannot mark"):
        repeatable(target)


def test_only_the_rollback_of_an_http_service_is_repeatable():
    service = HttpService("points", "http://127.0.0.1:1", operations=["redeem"])
    assert marked(service) == {"redeem": {"rollback"}}
