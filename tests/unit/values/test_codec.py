"""Specific values at the boundaries, and whether they are preserved, converted or refused."""

from collections import defaultdict
from collections.abc import Iterable
from dataclasses import dataclass
from datetime import timedelta
from decimal import Decimal
from enum import Enum
from functools import cached_property
from typing import Annotated, Any, Self
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AfterValidator,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    PlainSerializer,
    PlainValidator,
    Secret,
    SecretStr,
    ValidationError,
    field_serializer,
    model_validator,
)

from raytx import Abort, App, Event, Flow, Refused, SerializableService, Service, State, Tx
from raytx.actors import shop
from raytx.client.json_forms import json_value
from raytx.testing import ServiceBench, given
from raytx.values.codec import Codec, codec_of, encode_request
from raytx.values.notes import Notes, same_content, with_notes
from raytx.values.plain import decode_plain, encode_plain
from raytx.wire.ids import fingerprint_of, input_fingerprint
from unit.values.type_grammar import CENTS, Room


class Charge(BaseModel):
    amount: int


class Refund(BaseModel):
    amount: int


class Entry(BaseModel):
    what: Charge | Refund
    reference: str = ""
    tags: list[str] = []
    details: Any = None


class Payment(BaseModel):
    amount: CENTS


class Taxed(BaseModel):
    price: Annotated[int, AfterValidator(lambda net: net + 19)]


def carried(value):
    payload, back = codec_of(type(value)).encode(value)
    read = codec_of(type(value)).decode(payload)
    assert read.model_fields_set == back.model_fields_set
    return read


def sent_as_data(data, model):
    return codec_of(model).decode(encode_request(data, [codec_of(model)]), is_new=True)


def test_the_shops_models_need_no_codec_notes():
    order = shop.place_order.sample(0).model_dump()
    assert shop.place_order.encode_input(order) == encode_plain(order)
    for step in shop.saga.place_order.steps:
        operation = shop.app.by_service[step.service].bound[step.operation]
        assert codec_of(operation.request).is_plain
        assert codec_of(operation.result).is_plain


def test_the_plain_data_of_a_result_can_be_passed_on_as_a_request():
    payload, _ = codec_of(Payment).encode(Payment(amount=12.5), is_result=True)
    assert decode_plain(payload) == {"amount": 12.5}
    assert sent_as_data(decode_plain(payload), Payment).amount == 1250
    assert json_value([Payment], payload) == {"amount": 12.5}


def test_a_default_that_pydantic_did_not_validate_gets_its_declared_type():
    class Loose(BaseModel):
        rate: float = 0
        price: Decimal = 0
        room: Room = "suite"
        link: HttpUrl = "https://shop.example"
        lasts: timedelta = 60
        pin: SecretStr = Field(default_factory=lambda: "1234")

    back = carried(Loose())
    assert repr(back) == repr(Loose.model_validate(dict(Loose())))
    assert back.model_fields_set == set()


def test_a_default_that_is_not_valid_stays_as_it_is():
    class Old(BaseModel):
        count: int = None

    assert carried(Old()).count is None


def test_a_validator_sees_which_fields_were_set():
    class Contact(BaseModel):
        email: str | None = None
        phone: str | None = None

        @model_validator(mode="after")
        def _one(self) -> Self:
            assert len(self.model_fields_set) == 1
            return self

    assert carried(Contact(phone=None)).model_fields_set == {"phone"}


def test_an_excluded_field_is_never_stored():
    class Card(BaseModel):
        last_digits: str
        number: str = Field("", exclude=True)

    payload, back = codec_of(Card).encode(Card(last_digits="11", number="4111"))
    assert b"4111" not in payload
    assert back == Card(last_digits="11")


def test_a_cached_property_is_not_stored_as_a_field():
    class Line(BaseModel):
        model_config = ConfigDict(extra="forbid")
        count: int

        @cached_property
        def doubled(self) -> int:
            return 2 * self.count

    line = Line(count=2)
    assert line.doubled == carried(line).doubled == 4


def test_a_custom_class_is_stored_through_its_serializer():
    class Money:
        def __init__(self, text):
            self.text = text

    read = PlainValidator(lambda one: one if isinstance(one, Money) else Money(one))

    class Price(BaseModel):
        net: Annotated[Money, read, PlainSerializer(lambda one: one.text)]

    assert carried(Price(net="5 EUR")).net.text == "5 EUR"


def test_sets_and_unions_of_dataclasses_keep_their_classes():
    @dataclass(frozen=True)
    class Question:
        text: str

    @dataclass(frozen=True)
    class Answer:
        text: str

    class Talk(BaseModel):
        turns: list[Question | Answer]
        seen: set[Question | Answer]

    talk = Talk(turns=[Answer("a"), Question("a")], seen={Answer("a"), Question("a")})
    assert carried(talk) == talk


def test_a_container_that_pydantic_cannot_build_is_decoded_as_its_base_class():
    entry = Entry(what=Charge(amount=1), details=defaultdict(list, a=[Decimal(1)]))
    assert carried(entry).details == {"a": [Decimal(1)]}


def test_a_field_may_be_a_time_zone():
    class Office(BaseModel):
        zone: ZoneInfo

    assert carried(Office(zone="UTC")).zone == ZoneInfo("UTC")


def test_an_iterator_in_a_result_keeps_its_items():
    class Stream(BaseModel):
        items: Iterable[int]
        details: Any = None

        @field_serializer("items")
        def _write(self, items):
            return list(items)

    _, back = codec_of(Stream).encode(Stream(items=iter([1, 2]), details=b"a"), is_result=True)
    assert list(back.items) == [1, 2]
    with pytest.raises(ValueError, match="cannot be read back"):
        carried(Stream(items=iter([1, 2]), details=Decimal(1)))


class Invoice(BaseModel):
    total: Decimal
    lines: list[Taxed]

    @field_serializer("total")
    def _write(self, total):
        return f"{total} EUR"


class Vault(BaseModel):
    code: Secret[str]


def local_model():
    class Local(BaseModel):
        pass

    return Local()


@pytest.mark.parametrize(
    ("value", "told"),
    [
        (Taxed(price=100), "price: .* leave an already validated value unchanged"),
        (Entry(what=Charge(amount=1), details=[range(3)]), "details.0: a range is not plain data"),
        (Invoice(total=1, lines=[{"price": 1}] * 3), "^lines.0.price: "),
        (Vault(code="hidden"), "code: it cannot be read back"),
        (Entry(what=Charge(amount=1), details=[local_model()]), "details.0: .* Local would arrive"),
    ],
)
def test_a_refusal_names_the_field_and_not_its_value(value, told):
    with pytest.raises(ValueError, match=told) as caught:
        carried(value)
    assert "hidden" not in str(caught.value)


def test_the_cost_of_a_refusal_does_not_grow_exponentially_with_nesting_depth():
    calls = []

    class Node(BaseModel):
        price: Annotated[int, AfterValidator(lambda net: calls.append(net) or net * 2)] = 0
        below: "Node | None" = None

    node = Node(price=1)
    for _ in range(6):
        node = Node(below=node)
    with pytest.raises(ValueError, match=r"(below\.){6}price"):
        carried(node)
    assert len(calls) < 500


def test_a_handler_gets_the_original_objects_or_else_their_plain_form():
    data = {"what": Refund(amount=5), "reference": UUID(int=7), "details": UUID(int=7)}
    entry = sent_as_data(data | {"tags": set("dcba")}, Entry)
    assert entry == Entry(**data | {"reference": str(UUID(int=7)), "tags": list("abcd")})


def test_a_different_model_with_the_same_fields_is_accepted_as_a_request():
    class Order(BaseModel):
        amount: CENTS
        customer: str

    assert sent_as_data(Order(amount=12.5, customer="ann"), Payment) == Payment(amount=12.5)
    assert sent_as_data(Refund(amount=5), Charge) == Charge(amount=5)


def test_data_is_not_read_as_another_member_of_a_union():
    class Picky(Entry):
        @model_validator(mode="before")
        @classmethod
        def _peek(cls, data: Any) -> Any:
            assert data["what"]["amount"]
            return data

    with pytest.raises(ValidationError, match="a nested Refund would arrive as a different class"):
        sent_as_data({"what": Refund(amount=5)}, Picky)


class Gift(Charge):
    text: str


class Helpful(Charge):
    def doubled(self):
        return 2 * self.amount


def test_a_reader_without_a_subclass_accepts_it_only_if_no_field_is_lost():
    def read_without_class(value):
        payload, _ = codec_of(Entry).encode(Entry(what=value))
        name = type(value).__name__.encode()
        return codec_of(Entry).decode(payload.replace(name, name.upper())).what

    assert read_without_class(Helpful(amount=1)) == Charge(amount=1)
    with pytest.raises(ValidationError, match="GIFT, but this process has no such class"):
        read_without_class(Gift(amount=1, text="love"))


@pytest.mark.parametrize(
    "notes",
    [
        Notes(patch={"other": {"x": [1]}}),
        Notes(patch=7),
        Notes(fields_set={None: 1}),
        Notes(fields_set={"what": 1}),
        Notes(fields_set=1),
    ],
)
def test_damaged_codec_notes_cause_a_validation_error(notes):
    with pytest.raises(ValidationError, match="its stored type notes"):
        codec_of(Entry).decode(with_notes(encode_plain({"what": {"amount": 1}}), notes))


def test_a_fingerprint_ignores_explicit_defaults_but_distinguishes_union_members():
    unset, explicit, refund = (
        codec_of(Entry).encode(one)[0]
        for one in (
            Entry(what=Charge(amount=1)),
            Entry(what=Charge(amount=1), reference=""),
            Entry(what=Refund(amount=1)),
        )
    )
    assert same_content(unset, explicit)
    assert not same_content(unset, refund)
    assert input_fingerprint("a", unset) == input_fingerprint("a", explicit)
    assert input_fingerprint("a", unset) != input_fingerprint("a", refund)
    assert fingerprint_of("a", unset) == fingerprint_of("a", refund)


class Code(str, Enum):  # noqa: UP042 - it prints its name, unlike a StrEnum
    FRAUD = "FRAUD_SUSPECTED"


class Stay(BaseModel):
    room: Room


class Books(Service):
    name = "books"

    def prepare_post(self, state: State, request: Entry) -> Charge | Refused:
        return Refused(Code.FRAUD) if request.reference else Charge(amount=1)

    def commit_post(self, state: State, request: Entry, result: Charge) -> None:
        state["last"] = type(request.what).__name__

    def rollback_post(self, state: State, request: Entry, result: Charge) -> None: ...

    def perform_book(self, state: State, request: Stay) -> Stay:
        state[request.room] = state.get(request.room, 0) + 1
        return request


BOOKS = Books()
GO = Event("go", Entry)


def scenario(run, data=None, **options):
    flow = Flow(name="post", input=Entry, run=run, services=[BOOKS], events=[GO], **options)
    app = App(services=[BOOKS], flows=[flow])
    return given(app).submitted(flow, data or {"what": {"amount": 1}}, key="k")


async def post(tx: Tx, entry: Entry) -> None:
    await tx.step(BOOKS.prepare_post, entry)


def test_an_enum_used_as_a_code_or_key_becomes_its_text():
    async def abort(tx: Tx, entry: Entry) -> None:
        raise Abort(Code.FRAUD)

    scenario(abort).expect("ABORTED", "FRAUD_SUSPECTED")
    scenario(post, Entry(what=Charge(amount=1), reference="x")).expect("ABORTED", "FRAUD_SUSPECTED")
    assert str(Abort(Code.FRAUD, "no")) == "FRAUD_SUSPECTED: no"
    flow = Flow(name="a", input=Stay, run=post, services=[], business_key=lambda stay: stay.room)
    assert flow.business_key_of(Stay(room="suite")) == "suite"
    bench = ServiceBench(BOOKS)
    for transaction in "ab":
        bench.perform(transaction, "book", {"room": "suite"})
    assert [(type(key), value) for key, value in bench.state.scan(Room.SUITE)] == [(str, 2)]
    with pytest.raises(TypeError, match=r"write str\(key.value\)"):
        bench.state[Enum("Colour", "RED").RED] = 1


def test_a_resent_event_may_add_explicit_defaults_but_not_change_its_classes():
    async def run(tx: Tx, entry: Entry) -> None:
        await post(tx, await tx.wait(GO))

    sent = scenario(run)
    for body in (Refund(amount=1), Refund(amount=1), Charge(amount=1)):
        extra = {"tags": []} if sent.events else {}
        sent = sent.signalled(
            GO, Entry(what=body, **extra), after=timedelta(seconds=len(sent.events)), early=True
        )
    ended = sent.expect("COMMITTED")
    assert ended.stored("books") == {"last": "Refund"}
    assert ended.signals == ["ACCEPTED", "ACCEPTED", "E_EVENT_CONFLICT"]


def test_a_different_model_with_the_same_fields_is_accepted_as_a_return_value():
    async def run(tx: Tx, entry: Entry) -> list[Charge]:
        return [Refund(amount=5), {"amount": "6"}]

    assert scenario(run).run().value() == [Charge(amount=5), Charge(amount=6)]


def test_an_invalid_request_aborts_a_new_flow_but_parks_a_flow_that_has_waited():
    async def at_once(tx: Tx, entry: Entry) -> None:
        await tx.step("books.post", {})

    async def later(tx: Tx, entry: Entry) -> None:
        await tx.sleep_until(tx.now + timedelta(days=1))
        await at_once(tx, entry)

    scenario(at_once).expect("ABORTED", "E_INVALID_INPUT")
    with pytest.raises(
        AssertionError, match=r"(?s)not fit books.prepare_post: what: Field required"
    ):
        scenario(later).expect("COMMITTED")


def test_a_serial_replay_accepts_a_result_with_a_decimal_and_an_untyped_field():
    class Sold(BaseModel):
        price: Decimal
        details: dict = {}

    class Till(SerializableService):
        name = "till"

        def transact_sell(self, state: State, request: Charge) -> Sold:
            return Sold(price=Decimal("1.50"), details={"tags": {"b", "a"}})

    async def run(tx: Tx, charge: Charge) -> Sold:
        return await tx.step(till.transact_sell, charge)

    till = Till()
    app = App(services=[till], flows=[Flow(name="sell", input=Charge, run=run, services=[till])])
    ended = given(app).submitted("sell", {"amount": 1}).expect("COMMITTED")
    assert ended.value() == Sold(price=Decimal("1.50"), details={"tags": {"a", "b"}})


class WithDefaults(BaseModel):
    name: str
    count: int = 0
    ratio: float = 0
    tags: list[str] = []


def test_remembered_notes_give_the_same_payloads_as_a_search() -> None:
    grown = WithDefaults(name="grown", ratio=1)
    grown.tags.append("new")
    values = [
        *(WithDefaults(name=name, ratio=0.5) for name in "ab"),
        *(WithDefaults(name=name, ratio=0.5, count=0) for name in "ab"),
        *(WithDefaults(name=name) for name in "ab"),
        grown,
    ]
    remembering = Codec(WithDefaults)
    for value in values * 2:
        payload, copy = remembering.encode(value)
        assert payload == Codec(WithDefaults).encode(value)[0]
        for read in (copy, remembering.decode(payload)):
            assert read == value
            assert read.model_fields_set == value.model_fields_set
    assert len(remembering._notes_by_defaults) >= 2


@pytest.mark.parametrize("value", ["", "é" * 40, "a" * 70_000, 0, -33, 2**64 - 1, True])
def test_a_returned_scalar_has_the_payload_that_a_search_finds(value) -> None:
    codec = codec_of(type(value))
    assert codec.encode_returned(value) == codec.encode(value, is_result=True)[0]


@pytest.mark.parametrize("value", [2**64, "\ud800"])
def test_a_returned_scalar_that_msgpack_cannot_hold_is_refused(value) -> None:
    with pytest.raises(ValueError, match=r"64 bits|surrogate"):
        codec_of(type(value)).encode_returned(value)
