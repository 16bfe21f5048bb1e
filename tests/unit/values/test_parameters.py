"""A handler may have several parameters or none, and their request is stored as a tuple."""

from datetime import date
from decimal import Decimal
from typing import Annotated, Any

import pytest
from pydantic import BaseModel, Field, ValidationError

from raytx import AbortReason, Call, DefiniteError, Refused, SerializableService, Service, State
from raytx.testing import ServiceBench, check_service
from raytx.values.added_fields import extends
from raytx.values.boxes import model_for
from raytx.values.codec import codec_of, encode_request
from raytx.values.notes import without_notes
from raytx.values.parameters import Parameters, decode_named, packed
from raytx.values.plain import encode_plain
from raytx.values.readers import describe
from raytx.values.redaction import redact


class Cat(BaseModel):
    name: str = Field(alias="Name")
    fee: Decimal = Decimal("0.50")


class Dog(Cat):
    pass


def stored(codec, *arguments):
    codec, request = packed(codec, *arguments)
    return encode_request(request, (codec,))


def bench_of(base=SerializableService, **handlers):
    return ServiceBench(type("Hall", (base,), {"name": "hall", **handlers})())


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (str, "a"),
        (float, 1),
        (None, None),
        (Decimal, Decimal("1.10")),
        (tuple[int], (1,)),
        (set[date], {date(2026, 1, 2)}),
        (Cat, Cat(Name="tom")),
        (Cat, {"Name": "tom"}),
        (Cat | Dog, Dog(Name="rex")),
        (Any, {"at": date(2026, 1, 2)}),
    ],
    ids=lambda _: "",
)
def test_arguments_and_a_tuple_have_one_plain_form_and_read_each_other(kind, value):
    unpacked = Parameters(["first", "second"], [kind, int], [])
    whole = codec_of(model_for(tuple[kind, int]))
    payloads = [stored(unpacked, value, 2), stored(whole, (value, 2))]
    assert without_notes(payloads[0]) == without_notes(payloads[1])
    assert len({repr(codec.decode(one)) for codec in (unpacked, whole) for one in payloads}) == 1


@pytest.mark.parametrize(
    ("kind", "value"), [(Any, [1, 2]), (list[int] | int, [1, 2]), (Cat, Cat(Name="tom"))]
)
def test_a_request_that_lacks_new_optional_arguments_gets_their_defaults(kind, value):
    old = stored(codec_of(model_for(kind)), value)
    codec = Parameters(["first", "count", "note"], [kind, int, str], [5, ""])
    assert codec.decode(old).root == (value, 5, "")
    assert codec.decode(stored(codec.shorter, value, 6)).root == (value, 6, "")
    assert codec.decode(stored(codec, value, 6, "x")).root == (value, 6, "x")
    assert extends(codec, stored(codec, value), old)
    assert not extends(codec, stored(codec, value, 6), old)


def test_a_stored_request_keeps_the_default_that_it_was_sent_with():
    old = stored(Parameters(["sku", "count"], [str, int], [1]), "tea")
    codec = Parameters(["sku", "count"], [str, int], [2])
    assert codec.decode(old).root == ("tea", 1)
    assert not extends(codec, stored(codec, "tea"), old)


@pytest.mark.parametrize("names", [["target", "source"], ["source", "site", "target"]])
def test_a_request_is_not_read_into_parameters_that_have_moved(names):
    old = stored(Parameters(["source", "target"], [str, str], []), "ann", "bob")
    with pytest.raises(ValidationError, match=r"had the parameters \(source, target\)"):
        Parameters(names, [str] * len(names), [""] * (len(names) - 1)).decode(old)


def test_redaction_knows_the_names():
    payload = stored(Parameters(["user", "password", "cvc"], [str, str, int], []), "a", "b", 123)
    hidden = {"password": "[redacted]", "cvc": "[redacted]"}
    assert redact(decode_named(payload)) == {"user": "a", **hidden}


def test_defaults_apply_only_to_missing_arguments():
    def several(self, state, sku: str, count: int | None = 3) -> str:
        return f"{sku} {count}"

    def one(self, state, count: int | None = 3) -> str:
        return str(count)

    bench = bench_of(transact_a=several, transact_b=one, query_a=several, query_b=one)
    for number, (given, count) in enumerate([((), "3"), ((None,), "None"), ((0,), "0")]):
        assert bench.done(f"t{number}", "a", "tea", *given) == f"tea {count}"
        assert bench.query("a", "tea", *given) == f"tea {count}"
        assert bench.done(f"u{number}", "b", *given) == bench.query("b", *given) == count


@pytest.mark.parametrize("names", [["cents"], ["cents", "note"]])
def test_none_is_an_argument_and_not_a_missing_one(names):
    codec = Parameters(names, [int, str][: len(names)], [5_000, ""][: len(names)])
    for payload in stored(codec, None), encode_request(None, (codec,)):
        with pytest.raises(ValidationError) as caught:
            codec.decode(payload)
        assert describe(caught.value) == "cents: Input should be a valid integer"


def test_a_handler_may_gain_its_first_optional_parameter():
    old = stored(Parameters([], [], []))
    codec = Parameters(["limit"], [int | None], [100])
    assert codec.decode(old).root == 100
    assert extends(codec, stored(codec), old)
    assert without_notes(old) == without_notes(stored(codec, None)) == encode_plain(None)


@pytest.mark.parametrize(("kind", "expected"), [(int | None, None), (int, 100)])
def test_a_none_that_was_stored_without_names_is_read_as_before(kind, expected):
    assert Parameters(["limit"], [kind], [100]).decode(encode_plain(None)).root == expected


@pytest.mark.parametrize(("kind", "expected"), [(int | None, 100), (dict[str, int] | int, {})])
def test_the_empty_request_of_a_query_has_no_argument_unless_it_can_be_one(kind, expected):
    assert Parameters(["limit"], [kind], [100]).decode(encode_plain({})).root == expected


def test_a_default_need_not_fit_its_annotation():
    missing = object()

    def send(self, state, to: str, footnote: str = None, copies: int = 1) -> str:  # noqa: RUF013
        return f"{to} {footnote} {copies}"

    def count(self, state, limit: Annotated[int, Field(gt=0)] = 0, mark: Any = missing) -> str:
        return f"{limit} {mark is missing}"

    bench = bench_of(transact_send=send, transact_count=count, query_send=send, query_count=count)
    for number, (call, expected) in enumerate(
        [
            (("send", "ann"), "ann None 1"),
            (("send", "ann", None, 2), "ann None 2"),
            (("count",), "0 True"),
            (("count", 3), "3 True"),
            (("count", 3, None), "3 False"),
        ]
    ):
        assert bench.done(f"t{number}", *call) == bench.query(*call) == expected
    with pytest.raises(DefiniteError, match="limit: Input should be greater than 0"):
        bench.done("t", "count", 0)


@pytest.mark.parametrize("defaults", [[], [""]])
def test_redaction_knows_the_name_of_a_lone_secret(defaults):
    assert redact(decode_named(stored(Parameters(["cvc"], [str], defaults), "123"))) == {
        "cvc": "[redacted]"
    }
    assert decode_named(stored(Parameters(["sku"], [str], defaults), "tea")) == "tea"


def test_redaction_knows_a_secret_that_a_saga_passes_alone():
    codec = Parameters(["password", "remember"], [str, bool], [False])
    assert redact(decode_named(encode_request("sesame", (codec,)))) == {"password": "[redacted]"}


def test_each_argument_is_validated_and_counted():
    def take(self, state, skus: list[str], count: Annotated[int, Field(gt=0)]) -> int:
        return count

    def drop(self, state, counts: list[int]) -> None: ...

    def close(self, state) -> None: ...

    bench = bench_of(transact_take=take, transact_drop=drop, transact_close=close)
    assert bench.done("packed", "take", (["tea"], 2)) == 2
    assert bench.done("none", "close") is bench.done("dummy", "close", None) is None
    for call, problem in [
        (("take", ["tea"], 0), "count: Input should be greater than 0"),
        (("take", [1], 1), r"skus\W0\W?: Input should be a valid string"),
        (("take", ["tea", "jam"]), r"take takes the arguments \(skus, count\), but got 1"),
        (("take", ["tea"], 1, 2), "but got 3"),
        (("drop", 1, 2), "drop takes one argument, but got 2"),
        (("close", 1), "close takes no arguments, but got 1"),
    ]:
        with pytest.raises(DefiniteError, match=problem):
            bench.done("t", *call)


@pytest.mark.parametrize("arguments", [("tea",), ("tea", "gift"), (["tea"], "", 0)])
def test_invalid_arguments_are_not_read_as_one_list(arguments):
    def pack(
        self, state, skus: list[Any], note: str = "", count: Annotated[int, Field(gt=0)] = 1
    ) -> None: ...

    bench = bench_of(transact_pack=pack, query_pack=pack)
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
        bench.done("t", "pack", *arguments)
    with pytest.raises(DefiniteError, match="E_INVALID_INPUT"):
        bench.query("pack", *arguments)


@pytest.mark.parametrize("skus", [["tea"], ["tea", "jam"], ["tea", "jam", "gin"]])
def test_the_list_that_a_saga_builds_is_one_argument(skus):
    codec = Parameters(["skus", "note", "count"], [list[str], str, int], ["", 1])
    assert codec.decode(encode_request(skus, (codec,))).root == (skus, "", 1)
    assert codec.decode(encode_request((skus, "gift"), (codec,))).root == (skus, "gift", 1)


def test_a_parameter_may_be_named_result_or_reason():
    calls = []

    class Judge(Service):
        name = "judge"

        def prepare_rule(self, call: Call, result: bool, reason: str = "none") -> int:
            return 7

        async def commit_rule(self, call: Call, result: bool, reason: str, vote: int) -> None:
            calls.append((result, reason, vote))

        def rollback_rule(
            self, call: Call, result: bool, reason: str, vote: int | None, _reason: AbortReason
        ) -> None:
            calls.append((result, reason, vote, _reason.code))

        def prepare_open(self, state: State) -> int:
            return 8

        def commit_open(self, state: State, result: int) -> None: ...

        def rollback_open(self, state: State, result: int, reason: AbortReason) -> None:
            calls.append((result, reason.code))

    bench = ServiceBench(Judge())
    bench.done("t", "rule", True)
    for operation, *arguments in [("rule", False, "late"), ("open",)]:
        bench.prepare("u", operation, *arguments)
        bench.rollback("u", operation)
    assert calls == [(True, "none", 7), (False, "late", 7, "E_ABANDONED"), (8, "E_ABANDONED")]


class Exchange(Service):
    name = "exchange"

    async def ask_change(self, currency: str, amount: int = 10) -> int:
        return len(currency) * amount

    def prepare_change(self, state: State, currency: str, amount: int, answer: int) -> int:
        return answer + amount

    def commit_change(self, state: State, currency: str, amount: int, result: int) -> None:
        state[currency] = state.get(currency, 0) + result

    def rollback_change(self, state: State, currency: str, amount: int, result: int) -> None: ...

    def query_worth(self, state: State, currency: str, rate: int) -> int:
        return state.get(currency, 0) * rate


def test_an_ask_gets_the_same_arguments():
    bench = ServiceBench(Exchange())
    assert [bench.done("t", "change", "EUR", 2), bench.done("u", "change", "EUR")] == [8, 40]
    assert bench.query("worth", "EUR", 2) == 96


def test_check_service_takes_tuples():
    class Broken(Exchange):
        def query_worth(self, state: State, currency: str, rate: int) -> int:
            return 1 // rate

    requests = {"change": [("EUR", 2), "USD"], "query_worth": [("EUR", 0)]}
    assert check_service(Exchange(), requests, cases=3).ok
    assert "ZeroDivisionError" in str(check_service(Broken(), requests, cases=3))


def move(self, state: State, source: str, target: str) -> Refused | None: ...
def finish(self, state: State, _source: str, to: str, result: None) -> None: ...
def swapped(self, state: State, target: str, source: str, result: None) -> None: ...
def other_type(self, state: State, source: str, target: int, result: None) -> None: ...
def as_tuple(self, state: State, move: tuple[str, str], result: None) -> None: ...
def starred(self, state: State, *names: str) -> None: ...
def keywords(self, state: State, source: str, *, target: str) -> None: ...
def stateless(self, source: str, target: str, amount: int) -> None: ...
def untyped(self, state: State, source: str, target) -> None: ...
def with_field(self, state: State, source: str, amount: int = Field(gt=0)) -> None: ...


@pytest.mark.parametrize(
    ("handlers", "problem"),
    [
        ({"commit_move": swapped}, "commit_move must take (state, source: str, target: str, res"),
        ({"rollback_move": other_type}, "rollback_move must take (state, source: str, target: s"),
        ({"commit_move": as_tuple}, "but must take (state, source, target, result)"),
        ({"perform_x": starred}, "drop the * before it, and annotate it as a list"),
        ({"perform_x": keywords}, "must take 'target' as a positional argument"),
        ({"perform_x": stateless}, "must take the state first, not str"),
        ({"perform_x": untyped}, "must annotate 'target' with a type"),
        ({"perform_x": with_field}, "write it as in Annotated[int, Field(gt=0)]"),
    ],
)
def test_a_wrong_signature_is_refused_with_its_remedy(handlers, problem):
    right = {"prepare_move": move, "commit_move": finish, "rollback_move": finish}
    bench_of(Service, **right)
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION") as caught:
        bench_of(Service, **right | handlers)
    assert problem in caught.value.message
