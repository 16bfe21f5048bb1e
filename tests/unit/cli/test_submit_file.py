"""The formats of a submission, hints for misspelt fields, and keys that look alike."""

from __future__ import annotations

import io
import json
from typing import Any

import pytest
from pydantic import AliasChoices, BaseModel, ConfigDict, Field, StrictInt

from raytx.actors.service import Service, State
from raytx.application.app import App
from raytx.cli.submit import Submission, read_submissions
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError


class Room(BaseModel):
    beds: int
    sea_view: bool = False


# This model ignores unknown fields, as pydantic does by default.
class Stay(BaseModel):
    guest: str
    rooms: list[Room] = []
    notes: str | None = None


class Visit(BaseModel):
    model_config = ConfigDict(extra="forbid")

    guest: str = Field(validation_alias=AliasChoices("guest", "Gast"))
    arrival_day: str = ""


# This model's fields have the same names as a submission's fields.
class Letter(BaseModel):
    key: str
    input: dict[str, Any] = {}


class Memo(BaseModel):
    model_config = ConfigDict(extra="allow")


class Bill(BaseModel):
    cents: StrictInt


class Hotel(Service):
    name = "hotel"

    def prepare_book(self, state: State, request: Room) -> Room:
        return request

    def commit_book(self, state: State, request: Room, result: Room) -> None: ...

    def rollback_book(self, state: State, request: Room, result: Room) -> None: ...


def saga(name: str, model: type[BaseModel]) -> Saga:
    return Saga(
        name=name,
        input=model,
        steps=[
            Step(name="book", service="hotel", request=lambda _: {"beds": 1}, compensation="free")
        ],
    )


APP = App(
    [Hotel()],
    [
        saga("stay", Stay),
        saga("visit", Visit),
        saga("letter", Letter),
        saga("bill", Bill),
        saga("memo", Memo),
    ],
)


def read(text: Any, saga: str | None = None, known: tuple[str, ...] = ()) -> list[Any]:
    text = text if isinstance(text, str) else json.dumps(text)
    return [
        tuple(one)
        for one in read_submissions(
            io.BytesIO(text.encode()), APP, saga, is_known=known.__contains__
        )
    ]


def refused(text: Any, saga: str | None = None) -> tuple[str, str]:
    with pytest.raises(DefiniteError) as caught:
        read(text, saga)
    return caught.value.code, caught.value.message


def test_a_line_is_a_bare_input_or_an_input_with_options() -> None:
    stay = {"guest": "Ann"}
    visit = {"Gast": "Ben"}
    assert read(
        f"{json.dumps(stay)}\n\n{json.dumps({'input': stay, 'key': 'k', 'deadline_ms': 5})}"
    ) == [
        Submission(1, "stay", stay),
        Submission(line=3, flow="stay", input=stay, key="k", deadline_ms=5),
    ]
    assert read([visit, {"flow": "stay", "input": stay, "key": None}], "visit") == [
        Submission(1, "visit", visit),
        Submission(1, "stay", stay),
    ]
    assert (
        read({"key": "its own", "input": {"a": 1}, "sent": True}, "letter")[0][2]["key"]
        == "its own"
    )


@pytest.mark.parametrize(
    ("written", "told"),
    [
        (
            {"flow": "stay", "KEY": "k", "input": {"guest": "Ann"}},
            'unknown member "KEY": write key',
        ),
        ({"Flow": "stay", "input": {"guest": "Ann"}}, 'unknown member "Flow": write flow'),
        (
            {"flow": "stay", "key": "k", " input": {"guest": "Ann"}},
            'unknown member " input": write input',
        ),
        (
            {"flow": "stay", "deadlineMs": 5, "input": {"guest": "Ann"}},
            'unknown member "deadlineMs": write deadline_ms',
        ),
        (
            {"flow": "stay", "key": "k", "guest": "Ann"},
            '"guest" cannot be used together with "flow": write {"flow"',
        ),
        ({"guest": "Ann", "key": "k"}, '"guest" cannot be used together with "key"'),
        ({"flow": "stay", "key": "k"}, 'the member "input" is missing'),
        ({"Guest": "Ann"}, 'stay: unknown member "Guest": write guest'),
        ({"guest": "Ann", "Notes": "late"}, 'stay: unknown member "Notes": write notes'),
        (
            {"guest": "Ann", "rooms": [{"beds": 1}, {"Beds": 2}]},
            'unknown member "rooms.1.Beds": write rooms.1.beds',
        ),
        (
            {"flow": "visit", "input": {"guest": "Ann", "arrivalday": "1"}},
            'visit: unknown member "arrivalday": write arrival_day',
        ),
        (
            {"flow": "visit", "input": {"guestt": "Ann"}},
            'visit: unknown member "guestt": write guest',
        ),
    ],
)
def test_a_misspelt_member_is_reported_with_a_suggestion(written: Any, told: str) -> None:
    code, message = refused(f'{{"guest": "Zoe"}}\n{json.dumps(written)}')
    assert code == "E_INVALID_INPUT", message
    assert message.startswith("line 2: "), message
    assert told in message, message


def test_unknown_members_that_are_not_misspelt_are_ignored() -> None:
    assert len(read({"guest": "Ann", "remark": 1, "Note": 2, "guests": 3})) == 1


@pytest.mark.parametrize(
    ("written", "code", "told"),
    [
        (3, "E_INVALID_INPUT", "expected an object, not a number"),
        ("null", "E_INVALID_INPUT", "expected an object, not null"),
        ([["guest"]], "E_INVALID_INPUT", "expected an object, not a list"),
        (
            {"flow": "stays", "input": {}},
            "E_UNKNOWN_SAGA",
            "it has bill, letter, memo, stay, visit",
        ),
        ({"flow": 3, "input": {}}, "E_INVALID_INPUT", "flow: "),
        ({"input": {"guest": "Ann"}, "deadline_ms": 0}, "E_INVALID_INPUT", "deadline_ms: "),
        ({"guest": 3}, "E_INVALID_INPUT", "stay: guest: "),
        (
            {"flow": "bill", "input": {"cents": 450.0}},
            "E_INVALID_INPUT",
            "bill: cents: expected a whole number, write 450",
        ),
        ({"input": {"guest": "Ann"}, "key": ""}, "E_INVALID_KEY", "1 to 256 bytes"),
        ({"input": {"guest": "Ann"}, "key": "a\nb"}, "E_INVALID_KEY", "control characters"),
        ({"guest": "\ud800"}, "E_INVALID_INPUT", "stay"),
    ],
)
def test_an_error_names_its_line(written: Any, code: str, told: str) -> None:
    found, message = refused(f"\n{written if isinstance(written, str) else json.dumps(written)}")
    assert found == code, message
    assert message.startswith("line 2: "), message
    assert told in message, message


@pytest.mark.parametrize(
    "key",
    [
        "Cafe\u0301",
        "order 7 ",
        "\u00a0order-7",
        "order-7\u3000",
        "\u200border-7",
        "order-7\ufeff",
        "A\u030angstro\u0308m",
        "\u212b-7",
        "\u1112\u1161\u11ab",
    ],
)
def test_a_new_key_that_could_be_mistaken_for_another_key_is_refused(key: str) -> None:
    written = {"key": key, "input": {"guest": "Ann"}}
    code, message = refused(written)
    assert code == "E_INVALID_KEY"
    assert message.startswith("line 1: key: ")
    assert read(written, known=(key,))[0][3] == key


@pytest.mark.parametrize(
    "key",
    ["Café", "order 7", "\u0645\u06cc\u200c\u062e\u0648\u0627\u0647\u0645", "1 000", "👩‍🚀", "ﬁ"],
)
def test_unambiguous_keys_are_used_unchanged(key: str) -> None:
    assert read({"key": key, "input": {"guest": "Ann"}})[0][3] == key


@pytest.mark.parametrize("default", ["stay", "letter", "memo"])
def test_the_long_form_means_the_same_under_every_default_flow(default: str) -> None:
    written = {"flow": "visit", "key": "k", "input": {"guest": "Ann"}}
    assert read(written, default) == [Submission(1, "visit", {"guest": "Ann"}, "k")]


@pytest.mark.parametrize("flow", ["letter", "memo"])
def test_an_input_that_looks_like_the_long_form_can_be_wrapped(flow: str) -> None:
    letter = {"key": "its own", "input": {}}
    assert read({"input": letter}, flow) == [Submission(1, flow, letter)]


@pytest.mark.parametrize("default", ["stay", "letter", "memo"])
def test_a_long_form_with_saga_is_never_taken_for_an_input(default: str) -> None:
    written = {"saga": "visit", "key": "k", "input": {"guest": "Ann"}}
    assert refused(written, default) == (
        "E_INVALID_INPUT",
        'line 1: unknown member "saga": write flow',
    )
