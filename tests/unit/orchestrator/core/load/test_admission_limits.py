"""External data is limited in length and depth, and must not contain control characters."""

from __future__ import annotations

import io
import json
from collections.abc import Callable
from decimal import Decimal
from pathlib import Path
from typing import Any

import pytest
from pydantic import BaseModel, ConfigDict, StrictInt

from raytx.actors.runtime.handlers.operation import NotYet, Refused
from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention, RowState
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.application.app import App
from raytx.cli.submit import Submission, read_submissions
from raytx.definitions.definition import INPUT_BYTES_MAX, Step, check_key, encode_plain
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError
from raytx.limits import (
    CODE_CHARS_MAX,
    MESSAGE_CHARS_MAX,
    NESTING_MAX,
    REQUEST_BYTES_MAX,
    RESULT_BYTES_MAX,
    STEPS_MAX,
    clipped,
    escape_control_characters,
    has_control_characters,
    is_deeper,
    is_open_ended,
)
from raytx.orchestrator.core.recovery.operator_actions import check_act
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.values.redaction import REDACTED, redact
from raytx.wire.ids import make_id
from raytx.wire.messages import ClientBundle, Command, Kind, LookupRequest, Status, SubmitRequest
from unit.orchestrator.core.coordinator_bench import CALLER, CoreBench, outcomes, saga, step

ESCAPE = "\x1b[2J"


def nested(levels: int) -> Any:
    value: Any = 1
    for _ in range(levels):
        value = [value]
    return value


class Typed(BaseModel):
    amount: StrictInt = 1
    names: list[str] = []
    prices: dict[str, int] = {}
    inner: Inner | None = None


class Inner(BaseModel):
    pair: tuple[int, str] = (1, "")


class Loose(BaseModel):
    data: Any = None


class Tree(BaseModel):
    children: list[Tree] = []


class Extra(BaseModel):
    model_config = ConfigDict(extra="allow")


class Untyped(BaseModel):
    data: dict = {}


class Called(BaseModel):
    # A type that JSON has no schema for
    back: Callable[[], int] | None = None


class Anything(BaseModel):
    things: list = []


class Price(BaseModel):
    amount: Decimal = Decimal(1)


def saga_of(model: type[BaseModel], count: int = 1) -> Saga:
    steps = [
        Step(
            name=f"s{n}", service="till", operation="put", request=lambda _: {}, compensation="undo"
        )
        for n in range(count)
    ]
    return Saga(name="sample", input=model, steps=steps)


def refused(call: Any, *arguments: Any, **named: Any) -> tuple[str, str]:
    with pytest.raises(DefiniteError) as refusal:
        call(*arguments, **named)
    return refusal.value.code, refusal.value.message


@pytest.mark.parametrize(
    ("key", "problem"),
    [
        ("", "1 to 256 bytes"),
        ("k" * 257, "1 to 256 bytes"),
        ("é" * 129, "1 to 256 bytes"),
        ("\ud800", "must be valid UTF-8"),
        (b"k", "must be text"),
        (None, "must be text"),
        ("a\nb", "control"),
        (ESCAPE, "control"),
        ("\x00", "control"),
        ("\x9b31m", "control"),
        ("a\u202eb", "control"),
        ("a\u2028b", "control"),
    ],
)
def test_an_invalid_key_is_refused(key: object, problem: str) -> None:
    assert problem in str(check_key(key))


@pytest.mark.parametrize("key", ["k", "k" * 256, "é" * 128, "order 1", "\u3000 \u00a0", "👩‍👩‍👧"])
def test_a_valid_key_is_accepted(key: str) -> None:
    assert check_key(key) is None


@pytest.mark.parametrize(
    ("who", "reason", "problem"),
    [
        ("", "why", "who"),
        ("a" * 10_000, "why", "who"),
        (ESCAPE, "why", "who"),
        ("ada", "x" * 100_000, "reason"),
        ("ada", ESCAPE, "reason"),
        ("ada", 5, "reason"),
        ("ad\udce9", "why", "who"),
        ("ada", "caf\udce9", "reason"),
    ],
)
def test_an_invalid_operator_action_is_refused(who: object, reason: object, problem: str) -> None:
    assert str(check_act(who, reason)).startswith(f"{problem}: must be")
    assert check_act("ada", "because\nof that") is None


@pytest.mark.parametrize("step", ["x" * 74, "a\nb", "caf\udce9", 5])
def test_an_invalid_step_name_is_refused(step: object) -> None:
    assert str(check_act("ada", "why", step)).startswith("step: must be")
    assert check_act("ada", "why", "x" * 64 + ".1024") is None


def test_a_long_unknown_saga_name_is_truncated_in_the_error() -> None:
    bench = CoreBench()
    effects = bench.core.submit(
        [(CALLER, SubmitRequest(number=1, key="k", flow="x" * 10_000, input=b"", duration_ms=0))],
        bench.now_ms,
    )
    (lookup,) = effects.lookups
    (refusal,) = outcomes(bench.core.loaded(lookup, None, bench.now_ms))
    assert refusal.code == "E_UNKNOWN_SAGA"
    assert len(refusal.message) < 200


def test_a_failing_business_key_function_fails_in_the_caller() -> None:
    called = []

    def business_key(data: object) -> str:
        called.append(data)
        raise ZeroDivisionError

    with pytest.raises(DefiniteError, match="its business_key function raised ZeroDivisionError"):
        saga(business_key=business_key).encode_input({})
    assert len(called) == 1


def test_a_business_key_is_truncated_and_escaped() -> None:
    bench = CoreBench(saga(business_key=lambda _: f"order{ESCAPE}" + "x" * 1_000))
    (begun,) = bench.submit().records
    assert begun.business_key.startswith("order\\x1b[2Jxxx")
    assert len(begun.business_key) == 256


@pytest.mark.parametrize("model", [Loose, Tree, Extra, Untyped, Anything, Called])
def test_models_of_unlimited_depth_are_recognized(model: type[BaseModel]) -> None:
    assert is_open_ended(model)


@pytest.mark.parametrize("model", [Typed, Inner, Price])
def test_models_of_limited_depth_are_recognized(model: type[BaseModel]) -> None:
    assert not is_open_ended(model)


def test_nesting_levels_are_counted() -> None:
    assert [is_deeper(nested(levels), 3) for levels in (0, 3, 4)] == [False, False, True]
    assert is_deeper({"a": {"b": {}}, "c": {"d": {"e": {"f": 1}}}}, 3)


@pytest.mark.parametrize("levels", [NESTING_MAX, 2_000, 100_000])
def test_a_deep_input_is_refused_by_client_and_shard(levels: int) -> None:
    code, message = refused(saga_of(Loose).encode_input, {"data": nested(levels)})
    assert code == "E_INVALID_INPUT"
    assert message == f"sample: the input is nested deeper than {NESTING_MAX} levels"
    # Build the payload as a client without these checks would.
    payload = b"\x81\xa4data" + b"\x91" * levels + b"\x01"
    code, message = refused(saga_of(Loose).decode_input, payload)
    assert code == "E_INVALID_INPUT"
    assert f"deeper than {NESTING_MAX}" in message


def test_an_input_of_the_greatest_allowed_depth_is_accepted() -> None:
    payload = saga_of(Loose).encode_input({"data": nested(NESTING_MAX - 1)})
    assert saga_of(Loose).decode_input(payload) == Loose(data=nested(NESTING_MAX - 1))


def test_an_input_that_contains_itself_is_refused() -> None:
    data: list[Any] = []
    data.append(data)
    assert refused(saga_of(Loose).encode_input, {"data": data})[0] == "E_INVALID_INPUT"


@pytest.mark.parametrize("value", [2**64, -(2**63) - 1, "\ud800", object(), {1, 2j}, Exception])
def test_an_input_that_is_not_plain_data_is_refused(value: object) -> None:
    assert refused(saga_of(Loose).encode_input, {"data": value})[0] == "E_INVALID_INPUT"


def test_an_input_that_is_too_large_is_refused() -> None:
    code, message = refused(saga_of(Loose).encode_input, {"data": "x" * INPUT_BYTES_MAX})
    assert code == "E_TOO_LARGE"
    assert len(message) < 200


def submissions(text: str, app: App) -> list[Submission]:
    return list(read_submissions(io.BytesIO(text.encode()), app))


def test_a_deeply_nested_file_of_transactions_is_refused() -> None:
    app = App([Till()], [saga_of(Loose)])
    for levels in (NESTING_MAX, 100_000):
        text = f'{{"flow": "sample", "input": {{"data": {"[" * levels}1{"]" * levels}}}}}'
        code, message = refused(submissions, text, app)
        assert code == "E_INVALID_INPUT"
        assert "nested" in message
    assert len(submissions(json.dumps({"flow": "sample", "input": {"data": nested(60)}}), app)) == 1


def test_the_number_of_steps_of_a_saga_is_limited() -> None:
    assert len(saga_of(Typed, STEPS_MAX).steps) == STEPS_MAX
    code, message = refused(saga_of, Typed, STEPS_MAX + 1)
    assert code == "E_SAGA_DEFINITION"
    assert "129 steps, but the limit is 128" in message


def test_a_request_that_is_too_long_counts_as_a_failed_builder() -> None:
    bench = CoreBench(saga(step("a", request=lambda _: {"x": "x" * REQUEST_BYTES_MAX})))
    effects = bench.stored(bench.begun())
    assert [one.code for one in outcomes(effects)] == ["E_BUILDER_FAILED"]


@pytest.mark.parametrize("code", ["", "x" * (CODE_CHARS_MAX + 1), "A\nB", ESCAPE])
def test_a_refusal_needs_a_plain_code(code: str) -> None:
    with pytest.raises(ValueError, match="plain word"):
        Refused(code)


def test_the_message_of_a_refusal_is_truncated_and_escaped() -> None:
    assert Refused("NO", f"gone{ESCAPE}").message == "gone\\x1b[2J"
    assert len(Refused("NO", "x" * 5_000).message) == MESSAGE_CHARS_MAX
    assert Refused("NO", "x" * 5_000).message.endswith("... (5000 characters)")
    assert NotYet(ESCAPE).reason == "\\x1b[2J"


def test_a_result_that_is_too_long_refuses_the_step_and_changes_nothing(tmp_path: Path) -> None:
    create_store(tmp_path / "till.sqlite", "till")
    store = Store(SqliteServiceTables(tmp_path / "till.sqlite", "till", "run"))
    try:
        runner = RoundRunner("till", Till().bound, store)
        for kind, operation in ((Kind.PREPARE, "put"), (Kind.PERFORM, "tell")):
            command = Command(
                make_id(9, 1, 1, kind),
                "s",
                kind,
                attempt=1,
                epoch=1,
                operation=operation,
                request=encode_plain({"size": RESULT_BYTES_MAX}),
            )
            (outcome,) = runner.run([Work(command, "shard-0")], Retention(), 1_000)
            assert outcome.reply is not None
            assert outcome.reply.status == Status.NO
            assert outcome.reply.code == "E_TOO_LARGE"
        (row,) = store.load(
            [(make_id(9, 1, 1, kind), "s") for kind in (Kind.PREPARE, Kind.PERFORM)]
        ).values()
        # A refused perform writes no row.
        assert row.state is RowState.REFUSED
        assert store.value("n") is None
    finally:
        store.close()


def test_the_message_of_a_handlers_error_is_truncated(tmp_path: Path) -> None:
    create_store(tmp_path / "till.sqlite", "till")
    store = Store(SqliteServiceTables(tmp_path / "till.sqlite", "till", "run"))
    try:
        command = Command(
            make_id(9, 1, 1, 1),
            "s",
            Kind.PREPARE,
            attempt=1,
            epoch=1,
            operation="put",
            request=encode_plain({"size": -1}),
        )
        (outcome,) = RoundRunner("till", Till().bound, store).run(
            [Work(command, "shard-0")], Retention(), 1_000
        )
        assert outcome.reply is not None
        assert outcome.reply.status is Status.ERROR
        assert len(outcome.reply.message) <= MESSAGE_CHARS_MAX
        assert outcome.reply.message.startswith("RuntimeError: \\x1b[2Jxxx")
    finally:
        store.close()


def test_texts_are_truncated_and_escaped() -> None:
    assert [has_control_characters(text) for text in ("plain é", "a\tb", "\x7f", "\u2066")] == [
        False,
        True,
        True,
        True,
    ]
    assert escape_control_characters("a\nb\tc\rd\x00\u202e") == "a\nb\tc\\rd\\x00\\u202e"
    assert clipped("short") == "short"
    assert clipped("x" * 50, 10) == "... (50 characters)"


def test_displayed_data_is_limited_in_depth_and_escaped() -> None:
    assert redact({"a": ESCAPE, ESCAPE: 1}) == {"a": "\\x1b[2J", "\\x1b[2J": 1}
    assert REDACTED in json.dumps(redact(nested(100_000)))


class Size(BaseModel):
    size: int = 0


class Text(BaseModel):
    text: str


class Till(Service):
    """Returns the result that the request names."""

    name = "till"

    def prepare_put(self, state: State, request: Size) -> Text:
        if request.size < 0:
            raise RuntimeError(ESCAPE + "x" * 5_000)
        state["n"] = state.get("n", 0) + 1
        return Text(text="x" * request.size)

    def commit_put(self, state: State, request: Size, result: Text) -> None: ...

    def rollback_put(self, state: State, request: Size, result: Text) -> None: ...

    def perform_tell(self, state: State, request: Size) -> Text:
        return self.prepare_put(state, request)


def test_a_client_bundle_without_requests_is_empty() -> None:
    assert ClientBundle(1, "client", []).empty
    assert not ClientBundle(1, "client", [], lookups=[LookupRequest(1, "k", "")]).empty
