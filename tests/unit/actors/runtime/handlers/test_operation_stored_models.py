"""Pydantic models round-trip through the ledger and log, or are refused before a yes vote."""

from __future__ import annotations

from collections import deque
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum
from ipaddress import IPv4Address
from pathlib import Path
from typing import Annotated, Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import pytest
from pydantic import (
    AliasChoices,
    AliasPath,
    AnyUrl,
    AwareDatetime,
    BaseModel,
    ByteSize,
    ConfigDict,
    Field,
    FutureDate,
    FutureDatetime,
    Json,
    RootModel,
    SecretBytes,
    SecretStr,
    computed_field,
    field_serializer,
    field_validator,
    model_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel, to_pascal

from raytx.actors.runtime.rounds.round_runner import RoundRunner
from raytx.actors.runtime.steps.ledger import Retention
from raytx.actors.runtime.steps.work import Work
from raytx.actors.runtime.stored_state.store import Store
from raytx.actors.service import Service, State
from raytx.application.app import App
from raytx.definitions.definition import Step
from raytx.definitions.saga import Saga
from raytx.errors import DefiniteError
from raytx.storage.sqlite.schema import create_store
from raytx.storage.sqlite.tables import SqliteServiceTables
from raytx.testing.benches import ServiceBench
from raytx.testing.contract.check import check_app
from raytx.values.codec import encode_plain, stored_reader
from raytx.wire.ids import fingerprint_of, make_id
from raytx.wire.messages import Command, Kind, Status
from unit.actors.runtime.tagged_models import Box

STRICT = ConfigDict(strict=True)
BERLIN = ZoneInfo("Europe/Berlin")


class Size(IntEnum):
    SMALL = 1


class Colour(Enum):
    RED = "red"


class Ask(BaseModel):
    number: int = 1


class Pascal(BaseModel):
    model_config = ConfigDict(alias_generator=to_pascal, extra="forbid")
    room_number: int
    nested: Box[Camel] | None = None


class Camel(BaseModel):
    model_config = ConfigDict(alias_generator=to_camel, serialize_by_alias=True)
    door_code: str


class Chosen(BaseModel):
    first: str = Field(validation_alias=AliasChoices("vorname", AliasPath("names", 0)))
    last: str = Field(serialization_alias="nachname")


class StrictTimes(BaseModel):
    model_config = STRICT
    at: datetime
    opens: time
    takes: timedelta
    days: frozenset[date]
    sizes: dict[str, set[Size]]
    price: Decimal
    colours: list[Colour]


class OneStrictField(BaseModel):
    due: Annotated[date, Field(strict=True)]


class Net(BaseModel):
    model_config = ConfigDict(extra="forbid", frozen=True)
    net: int

    @computed_field
    @property
    def doubled(self) -> int:
        return 2 * self.net


class Nets(BaseModel):
    model_config = ConfigDict(extra="forbid")
    parts: dict[str, Net]


class Stock(RootModel[dict[str, list[Net]]]):
    pass


class Crates(BaseModel):
    crates: list[Stock]


class Cat(BaseModel):
    kind_of: Literal["cat"] = Field(alias="kindOf")
    lives: int


class Dog(BaseModel):
    kind_of: Literal["dog"] = Field(alias="kindOf")


class Pet(BaseModel):
    pet: Annotated[Cat | Dog, Field(discriminator="kind_of")]


class Secretive(BaseModel):
    model_config = STRICT
    pin: SecretStr
    key: SecretBytes
    raw: bytes


class Odd(BaseModel):
    host: IPv4Address
    path: Path
    size: ByteSize
    link: AnyUrl
    queue: deque[int]
    label: UUID
    body: Json[dict[str, int]]


class German(BaseModel):
    day: date

    @field_serializer("day")
    def _write(self, day: date) -> str:
        return day.strftime("%d.%m.%Y")

    @field_validator("day", mode="before")
    @classmethod
    def _read(cls, day: Any) -> Any:
        return datetime.strptime(day, "%d.%m.%Y").date() if isinstance(day, str) else day  # noqa: DTZ007


class Open(BaseModel):
    model_config = ConfigDict(extra="allow")
    known: int


class Zoned(BaseModel):
    at: AwareDatetime
    stops: list[datetime] = []


def in_berlin(hour):
    return datetime(2027, 7, 1, hour, 15, tzinfo=BERLIN)


WHOLE = [
    Pascal(RoomNumber=7, Nested=Box(inside=Camel(doorCode="x"))),
    Camel(doorCode="12"),
    Chosen(vorname="Ann", last="Lee"),
    StrictTimes(
        at=datetime(2027, 1, 2, 3),  # noqa: DTZ001
        opens=time(8, 30),
        takes=timedelta(minutes=90),
        days=frozenset([date(2027, 1, 2)]),
        sizes={"a": {Size.SMALL}},
        price=Decimal("4.90"),
        colours=[Colour.RED],
    ),
    OneStrictField(due=date(2027, 2, 3)),
    Net(net=3),
    Nets(parts={"a": Net(net=1)}),
    Stock({"a": [Net(net=1)]}),
    Crates(crates=[Stock({"a": []})]),
    Pet(pet=Cat(kindOf="cat", lives=9)),
    Secretive(pin=SecretStr("1234"), key=SecretBytes(b"\xff\x00"), raw=b"\xff\xfe"),
    Odd(
        host="10.0.0.1",
        path="/a/b",
        size="1KB",
        link="https://shop.example/",
        queue=[1],
        label=UUID(int=5),
        body='{"a": 1}',
    ),
    German(day=date(2027, 2, 3)),
    Open(known=1, more=[1, 2]),
    Zoned(
        at=in_berlin(0),
        stops=[in_berlin(1), datetime(2027, 7, 1, tzinfo=UTC), datetime(2027, 7, 1)],  # noqa: DTZ001
    ),
]


def service_of(model, make):
    class Desk(Service):
        name = "desk"
        given: Any = None

        def prepare_make(self, state: State, request: Ask) -> model:
            state["made"] = request.number
            return make

        def commit_make(self, state: State, request: Ask, result: model) -> None:
            Desk.given = result

        def rollback_make(self, state: State, request: Ask, result: model) -> None:
            Desk.given = result

    Desk.prepare_make.__annotations__["return"] = model
    for method in (Desk.commit_make, Desk.rollback_make):
        method.__annotations__["result"] = model
    return Desk()


def message(kind):
    request = encode_plain({"number": 1}) if kind is Kind.PREPARE else b""
    return Work(
        Command(
            make_id(1_000, 3, 1, 1),
            "make",
            kind,
            attempt=1,
            epoch=1,
            operation="make",
            request=request,
        ),
        "shard",
    )


@pytest.mark.parametrize("reopened", [False, True], ids=["at once", "after a restart"])
@pytest.mark.parametrize("last", [Kind.COMMIT, Kind.ROLLBACK])
@pytest.mark.parametrize("value", WHOLE, ids=lambda value: type(value).__name__)
def test_a_result_reaches_commit_and_rollback_unchanged(tmp_path, value, last, reopened):
    service = service_of(type(value), value)
    create_store(tmp_path / "desk.sqlite", service.name)
    store = Store(SqliteServiceTables(tmp_path / "desk.sqlite", "desk", "run"))
    runner = RoundRunner("desk", service.bound, store)
    (vote,) = runner.run([message(Kind.PREPARE)], Retention(), 1)
    assert vote.reply.status is Status.YES, vote.reply
    if reopened:
        runner = RoundRunner("desk", service_of(type(value), value).bound, store)
        service = runner.operations["make"].commit.__self__
    (done,) = runner.run([message(last)], Retention(), 2)
    store.close()
    assert done.reply.status is Status.ACK, done.reply
    assert service.given == value
    # `==` compares only instants and ignores the offset.
    if isinstance(value, Zoned):
        assert service.given.at.isoformat() == value.at.isoformat()


@pytest.mark.parametrize("value", WHOLE, ids=lambda value: type(value).__name__)
def test_an_input_reaches_the_builder_unchanged(value):
    saga = Saga(
        name="make",
        input=type(value),
        steps=[
            Step(
                name="make",
                service="desk",
                request=lambda context: context.input,
                compensation="stop",
            )
        ],
    )
    assert saga.decode_input(saga.encode_input(value)) == value
    request = stored_reader(type(value))
    assert request(_plain(value)) == value


def _plain(value):
    from raytx.values.codec import decode_plain  # noqa: PLC0415

    return decode_plain(encode_plain(value))


class Line(BaseModel):
    sku: str


class GiftLine(Line):
    text: str


class Order(BaseModel):
    lines: list[Line]


class GiftOrder(Order):
    wrapped: bool


class Euro(BaseModel):
    price: Decimal

    @field_serializer("price")
    def _write(self, price: Decimal) -> str:
        return f"{price} EUR"


class Growing(BaseModel):
    price: int

    @field_validator("price")
    @classmethod
    def _with_tax(cls, price: int) -> int:
        return price + 19


class Told(BaseModel):
    a: int

    @model_serializer
    def _write(self) -> str:
        return f"a is {self.a}"


class Pair(BaseModel):
    low: int
    high: int

    @model_validator(mode="after")
    def _check(self) -> Pair:
        if self.low > self.high:
            raise ValueError("low is above high")
        return self


class Hidden(BaseModel):
    row: int = Field(exclude=True)


class Swapped(BaseModel):
    row: int = Field(alias="seat")
    seat: int = Field(alias="chair")


def changed(model, **fields):
    for name, value in fields.items():
        setattr(model, name, value)
    return model


LOST = [
    (Growing, Growing(price=100), "price"),
    (Pair, changed(Pair(low=1, high=2), low=3), "low is above high"),
    (Line, changed(Line(sku="a"), sku=5), "sku: Input should be a valid string"),
    (
        Hidden,
        Hidden(row=1),
        "Hidden.row is required, but is excluded from serialization: give the field a default",
    ),
    (Swapped, Swapped(seat=1, chair=2), "row"),
    (Line, Line.model_construct(), "sku: Field required"),
    (Line, changed(Line(sku="a"), sku=object()), "object is not plain data"),
]


@pytest.mark.parametrize(
    ("model", "value"),
    [
        (Order, Order(lines=[Line(sku="a"), GiftLine(sku="b", text="love")])),
        (Order, GiftOrder(lines=[], wrapped=True)),
        (Euro, Euro(price=1)),
        (Told, Told(a=1)),
    ],
)
def test_a_result_loses_no_data_with_a_subclass_or_a_one_way_serializer(model, value):
    bench = ServiceBench(service_of(model, value))
    bench.done("t1", "make", {"number": 1})
    assert bench.service.given == value


@pytest.mark.parametrize(("model", "value", "told"), LOST)
def test_a_result_that_would_not_read_back_unchanged_is_refused(tmp_path, model, value, told):
    service = service_of(model, value)
    create_store(tmp_path / "desk.sqlite", service.name)
    store = Store(SqliteServiceTables(tmp_path / "desk.sqlite", "desk", "run"))
    (vote,) = RoundRunner("desk", service.bound, store).run([message(Kind.PREPARE)], Retention(), 1)
    assert store.value("made") is None
    store.close()
    assert vote.reply.status == Status.NO
    assert vote.reply.code == "E_SERVICE_DEFINITION"
    assert told in vote.reply.message
    bench = ServiceBench(service)
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION"):
        bench.prepare("t1", "make", {"number": 1})
    assert dict(bench.state) == {}


@pytest.mark.parametrize(
    "given",
    [
        Order(lines=[GiftLine(sku="b", text="love")]),
        {"lines": [{"sku": "a"}, GiftLine(sku="b", text="love")]},
        GiftOrder(lines=[], wrapped=True),
    ],
)
def test_an_input_keeps_its_subclasses(given):
    saga = Saga(
        name="make",
        input=Order,
        steps=[Step(name="make", service="desk", request=dict, compensation="stop")],
    )
    assert saga.decode_input(saga.encode_input(given)) == Order.model_validate(given)


def test_a_strict_model_stays_strict():
    saga = Saga(
        name="make",
        input=StrictTimes,
        steps=[Step(name="make", service="desk", request=dict, compensation="stop")],
    )
    given = _plain(WHOLE[3])
    # The input is given in its JSON form.
    assert saga.validate_input(given) == WHOLE[3]
    for wrong in ({"sizes": ["a"]}, {"at": "soon"}, {"colours": "red"}, {"colours": ["blue"]}):
        with pytest.raises(DefiniteError, match=next(iter(wrong))):
            saga.validate_input(given | wrong)


def test_a_datetime_keeps_its_offset_and_its_key_still_matches():
    given = {"at": datetime(2027, 7, 1, 0, 15, tzinfo=timezone(timedelta(hours=2)))}
    # This is the form in which earlier releases stored it.
    before = {"at": datetime(2027, 6, 30, 22, 15, tzinfo=UTC)}
    assert _plain(given)["at"].isoformat() == "2027-07-01T00:15:00+02:00"
    assert encode_plain(given) != encode_plain(before)
    assert fingerprint_of("make", encode_plain(given)) == fingerprint_of(
        "make", encode_plain(before)
    )


def test_values_that_an_earlier_release_could_not_read_back_are_now_readable():
    assert stored_reader(Stock)({"root": {"a": []}}) == Stock({"a": []})
    assert stored_reader(Net)({"net": 3, "doubled": 6}) == Net(net=3)
    assert stored_reader(Camel)({"door_code": "12"}) == Camel(doorCode="12")


def test_the_contract_check_finds_an_input_that_changes_on_every_validation():
    service = service_of(Line, Line(sku="a"))
    saga = Saga(
        name="grow",
        input=Growing,
        example=lambda number: {"price": number},
        steps=[Step(name="make", service="desk", request=lambda _: {}, compensation="stop")],
    )
    with pytest.raises(DefiniteError, match=r"grow: price: it cannot be read back unchanged"):
        check_app(App([service], [saga]))


def test_the_bench_passes_values_to_handlers_like_a_real_service():
    class Oven(Service):
        name = "oven"

        async def ask_bake(self, request: Ask) -> int:
            return request.number + 1

        def prepare_bake(self, state: State, request: Ask, answer: int) -> Pascal:
            state["hot"] = Decimal(answer)
            return Pascal(RoomNumber=answer)

        def commit_bake(self, state: State, request: Ask, result: Pascal) -> None:
            state["hot"] += result.room_number

        def rollback_bake(self, state: State, request: Ask, result: Pascal) -> Any:
            return (step for step in ())

    bench = ServiceBench(Oven())
    assert bench.done("t1", "bake", {"number": 4}) == Pascal(RoomNumber=5)
    assert bench.state["hot"] == Decimal(10)
    bench.prepare("t2", "bake", {"number": 4})
    with pytest.raises(TypeError, match="rollback_bake returned a generator and did nothing"):
        bench.rollback("t2", "bake")


class Delivery(BaseModel):
    at: FutureDatetime
    days: list[FutureDate] = []


def test_a_step_can_commit_after_a_future_date_in_its_request_has_passed(tmp_path):
    """The service may have been down for a day, or the message delayed for that long."""

    class Vans(Service):
        name = "vans"

        def prepare_book(self, state: State, request: Delivery) -> Delivery:
            return request

        def commit_book(self, state: State, request: Delivery, result: Delivery) -> None:
            state["at"] = request.at, result.at

        def rollback_book(self, state: State, request: Delivery, result: Delivery) -> None: ...

    def run(kind, payload):
        command = Command(
            make_id(1_000, 3, 1, 1),
            "book",
            kind,
            attempt=1,
            epoch=1,
            operation="book",
            request=payload,
        )
        return (
            RoundRunner("vans", Vans().bound, store)
            .run([Work(command, "shard")], Retention(), 1)[0]
            .reply
        )

    soon = datetime.now(UTC) + timedelta(seconds=0.4)
    saga = Saga(
        name="book",
        input=Delivery,
        steps=[Step(name="book", service="vans", request=dict, compensation="free")],
    )
    sent = saga.encode_input({"at": soon})
    create_store(tmp_path / "vans.sqlite", Vans().name)
    store = Store(SqliteServiceTables(tmp_path / "vans.sqlite", "vans", "run"))
    assert run(Kind.PREPARE, sent).status is Status.YES
    while datetime.now(UTC) <= soon:
        pass
    assert saga.decode_input(sent).at == soon
    assert run(Kind.COMMIT, b"").status is Status.ACK
    store.close()
    for late in (
        {"at": soon},
        {"at": datetime.now(UTC) + timedelta(days=1), "days": [date(2020, 1, 1)]},
    ):
        with pytest.raises(DefiniteError, match="should be in the future"):
            saga.encode_input(late)
