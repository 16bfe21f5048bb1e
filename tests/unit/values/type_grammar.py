"""Generates random pydantic models and their values from a grammar of pydantic's features."""

import base64
import sys
from collections import OrderedDict, deque, namedtuple
from collections.abc import Callable, Sequence
from dataclasses import make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, IntEnum, IntFlag, StrEnum
from fractions import Fraction
from functools import reduce
from ipaddress import IPv4Address
from operator import or_
from pathlib import PurePosixPath
from random import Random
from types import ModuleType
from typing import Annotated, Any, Generic, Literal, NamedTuple, Optional, TypeVar
from uuid import UUID

from pydantic import (
    AfterValidator,
    AliasChoices,
    AnyUrl,
    Base64Bytes,
    Base64Str,
    BaseModel,
    BeforeValidator,
    ConfigDict,
    Field,
    Json,
    PlainSerializer,
    RootModel,
    SecretStr,
    TypeAdapter,
    WrapSerializer,
    computed_field,
    create_model,
    field_serializer,
    model_validator,
)
from pydantic.alias_generators import to_camel
from typing_extensions import TypeAliasType, TypedDict

T = TypeVar("T")


class Colour(Enum):
    RED = "red"
    BLUE = "blue"


class Room(str, Enum):  # noqa: UP042 - it prints its name, unlike a StrEnum
    SUITE = "suite"


class Plan(StrEnum):
    FREE = "free"


class Size(IntEnum):
    SMALL = 1


class Access(IntFlag):
    READ = 1
    WRITE = 2


class Box(BaseModel, Generic[T]):
    inside: T


Point = namedtuple("Point", "x y")  # noqa: PYI024 - one without types


class Kind(NamedTuple):
    """An annotation, and a function that makes a value which the annotation accepts."""

    annotation: Any
    make: Callable[[], Any]


WORDS = ["", "a", "b", "12", "1.50", "2027-01-02", "red", "café ☕", "two\nlines"]
EAST = timezone(timedelta(hours=5, minutes=30))
MOMENTS = [datetime(2027, 1, 2, 3, 4, 5, 6, tzinfo=zone) for zone in (None, UTC, EAST)]
# Values of these types pass validation unchanged, and can be set members and map keys.
SCALARS: dict[Any, Sequence[Any]] = {
    int: [0, 1, -7, 300, 2**40, -(2**63)],
    float: [0.0, 1.0, 0.1, -2.5, 1e300],
    str: WORDS,
    bool: [True, False],
    bytes: [b"", b"test", b"\xff\x00"],
    Decimal: [Decimal("1.50"), Decimal(12), Decimal("1E+3"), Decimal("0.1234567890123456789")],
    date: [date(2027, 1, 2), date(1, 1, 1)],
    datetime: MOMENTS,
    time: [time(8, 30), time(8, 30, 0, 7, tzinfo=EAST)],
    timedelta: [timedelta(0), timedelta(days=400, microseconds=1), timedelta(seconds=-1)],
    UUID: [UUID(int=7), UUID(int=2**100)],
    Colour: list(Colour),
    Room: list(Room),
    Plan: list(Plan),
    Size: list(Size),
    Access: [Access.READ, Access.READ | Access.WRITE],
    PurePosixPath: [PurePosixPath("/a/b")],
    IPv4Address: [IPv4Address("10.0.0.1")],
    AnyUrl: [AnyUrl("https://shop.example/a?b=1")],
    SecretStr: [SecretStr("pin")],
    Fraction: [Fraction(1, 3)],
}
CENTS = Annotated[
    int,
    BeforeValidator(lambda euros: round(euros * 100)),
    PlainSerializer(lambda one: one / 100, float),
]
JOINED = Annotated[
    list[str],
    BeforeValidator(lambda text: text.split(",")),
    WrapSerializer(lambda items, write: ",".join(write(items))),
]
# Validation changes values of these types, and a serializer may or may not reverse the change.
CONVERTED: dict[str, tuple[Any, Sequence[Any]]] = {
    "serializer": (CENTS, [12.5, 3, 0]),
    "wrap serializer": (JOINED, ["a,b", "c"]),
    "Base64Bytes": (Base64Bytes, [base64.b64encode(one) for one in (b"test", b"\xff", b"")]),
    "Base64Str": (Base64Str, ["dGVzdA==", "aGVsbG8="]),
    "Json": (Json[dict[str, int]], ['{"a": 1}']),
    "normalizer": (Annotated[str, AfterValidator(str.upper)], WORDS),
    "one-way serializer": (
        Annotated[Decimal, PlainSerializer(lambda value: f"{value} EUR")],
        ["1.50"],
    ),
    "Literal": (Literal["a", 1, Colour.RED], ["a", 1, Colour.RED]),
    "growing": (Annotated[int, AfterValidator(lambda net: net + 19)], [100]),
}
CONFIGS: dict[str, ConfigDict] = {
    "forbid": {"extra": "forbid"},
    "allow": {"extra": "allow"},
    "frozen": {"frozen": True},
    "alias generator": {"alias_generator": to_camel},
    "serialize_by_alias": {"alias_generator": to_camel, "serialize_by_alias": True},
    "validate_assignment": {"validate_assignment": True},
}


class Grammar:
    """The types of one seed, whose classes are in a module of their own, as an app's are.

    Attributes:
        used: the names of the features that the types have.
    """

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.used: set[str] = set()
        self.module = sys.modules[f"types_{seed}"] = ModuleType(f"types_{seed}")
        self._count = 0

    def kind(self, depth: int) -> Kind:
        leaves = [self._scalar, self._scalar, self._converted, self._untyped, self._set]
        nested = [self._sequence, self._map, self._optional, self._union, self._twins, self.model]
        nested += [self._subclass, self._tagged, self._record, self._wrapped]
        return self.random.choice(leaves + nested if depth else leaves)(depth - 1)

    def model(self, depth: int, **fixed: Any) -> Kind:
        kinds = {
            f"field_{number}": self.kind(max(depth, 0))
            for number in range(self.random.randint(1, 3))
        }
        fields = {name: self._field(name, kind) for name, kind in kinds.items()}
        setting = self._use(self.random.choice([*CONFIGS, *["plain"] * 6]))
        model = self._define(
            create_model,
            __base__=self._base(CONFIGS.get(setting, {})),
            __module__=self.module.__name__,
            **fields,
            **fixed,
        )

        def make(cls: type[BaseModel] = model, **more: Any) -> BaseModel:
            data = {
                name: kind.make()
                for name, kind in kinds.items()
                if cls.model_fields[name].is_required() or self.random.random() < 0.5
            }
            extra = {"more": self._anything(1)} if setting == "allow" else {}
            return cls.model_validate(data | extra | more, by_name=True)

        return Kind(model, make)

    def _base(self, config: ConfigDict) -> type[BaseModel]:
        body: dict[str, Any] = {"model_config": config, "__module__": self.module.__name__}
        match self._use(self.random.choice(["computed", "checked", "field_serializer", *"......"])):
            case "computed":
                body["total"] = computed_field(property(lambda _: 7), return_type=int)
            case "checked":
                body["check"] = model_validator(mode="after")(lambda self: self)
            case "field_serializer":
                body |= {"__annotations__": {"day": date}, "day": date(2027, 2, 3)}
                body["write"] = field_serializer("day")(lambda self, day: f"{day:%d.%m.%Y}")
        return type(BaseModel)("Base", (BaseModel,), body)

    def _field(self, name: str, kind: Kind) -> tuple[Any, Any]:
        options: dict[str, Any] = {}
        match self._use(self.random.choice(["alias", "alias choices", "output alias", *"....."])):
            case "alias":
                options["alias"] = name.upper()
            case "alias choices":
                options["validation_alias"] = AliasChoices(name.upper(), name.title())
            case "output alias":
                options["serialization_alias"] = name.upper()
        validate = TypeAdapter(kind.annotation).validate_python
        match self._use(self.random.choice(["default", "default_factory", *"..."])):
            case "default":
                options["default"] = validate(kind.make())
            case "default_factory":
                # Each call returns a new value, as `uuid4` does.
                options["default_factory"] = lambda: validate(kind.make())
        return kind.annotation, Field(**options)

    def _scalar(self, _: int = 0) -> Kind:
        annotation = self.random.choice(list(SCALARS))
        return Kind(annotation, lambda: self.random.choice(SCALARS[annotation]))

    def _converted(self, _: int) -> Kind:
        annotation, values = CONVERTED[self._use(self.random.choice(list(CONVERTED)))]
        return Kind(annotation, lambda: self.random.choice(values))

    def _untyped(self, _: int) -> Kind:
        self._use("Any")
        if self.random.random() < 0.5:
            return Kind(Any, lambda: self._anything(2))
        return Kind(dict[str, Any], lambda: {"key": self._anything(2)})

    def _anything(self, depth: int) -> Any:
        if not depth or self.random.random() < 0.4:
            return self._scalar().make()
        parts = [self._anything(depth - 1) for _ in range(2)]
        words = self.random.sample(WORDS, 5)
        keyed = dict(zip("xy", parts, strict=True))
        choices = [parts, tuple(parts), keyed, set(words), frozenset(words), None, Point(1, 2)]
        return self.random.choice([*choices, OrderedDict(keyed), Box(inside=parts[0])])

    def _set(self, _: int) -> Kind:
        item = self._scalar()
        cls = self.random.choice([set, frozenset])
        return Kind(cls[item.annotation], lambda: cls(self._some(item)))

    def _sequence(self, depth: int) -> Kind:
        item = self.kind(depth)
        other = self._scalar()
        return self.random.choice(
            [
                Kind(list[item.annotation], lambda: self._some(item)),
                Kind(deque[item.annotation], lambda: deque(self._some(item))),
                Kind(tuple[item.annotation, ...], lambda: tuple(self._some(item))),
                Kind(tuple[item.annotation, other.annotation], lambda: (item.make(), other.make())),
            ]
        )

    def _map(self, depth: int) -> Kind:
        key = self.random.choice([str, int, UUID, date, Colour, Decimal])
        item = self.kind(depth)
        return Kind(
            dict[key, item.annotation],
            lambda: {self.random.choice(SCALARS[key]): one for one in self._some(item)},
        )

    def _optional(self, depth: int) -> Kind:
        item = self.kind(depth)
        return Kind(Optional[item.annotation], lambda: self.random.choice([item.make(), None]))  # noqa: UP045 - `|` fails for some types

    def _union(self, depth: int) -> Kind:
        self._use("union")
        second = self.model(depth) if self.random.random() < 0.3 else self._scalar()
        return self._either(self._scalar(), second)

    def _twins(self, depth: int) -> Kind:
        """Two models with the same fields, such as a charge and a refund."""
        self._use("twins")
        common = self.model(depth)
        twins = [self._derive(common.annotation) for _ in range(2)]
        return self._either(*(Kind(one, lambda one=one: common.make(one)) for one in twins))

    def _subclass(self, depth: int) -> Kind:
        self._use("subclass")
        base = self.model(depth)
        derived = self._derive(base.annotation, own=(int, ...))
        return Kind(base.annotation, lambda: base.make(derived, own=5))

    def _tagged(self, depth: int) -> Kind:
        self._use("discriminator")
        members = [self.model(depth, tag=(Literal[tag], tag)) for tag in "ab"]
        union = self._either(*members)
        return Kind(Annotated[union.annotation, Field(discriminator="tag")], union.make)

    def _record(self, depth: int) -> Kind:
        item = self.kind(depth)
        if self._use(self.random.choice(["dataclass", "TypedDict"])) == "TypedDict":
            return Kind(
                self._define(TypedDict, {"part": item.annotation}), lambda: {"part": item.make()}
            )
        record = self._define(make_dataclass, [("part", item.annotation)])
        record.__module__ = self.module.__name__
        return Kind(record, lambda: TypeAdapter(record).validate_python({"part": item.make()}))

    def _wrapped(self, depth: int) -> Kind:
        item = self.kind(depth)
        match self._use(self.random.choice(["generic", "RootModel", "type alias", "strict"])):
            case "generic":
                box = Box[item.annotation]
                return Kind(box, lambda: box(inside=item.make()))
            case "RootModel":
                root = self._derive(RootModel[item.annotation])
                return Kind(root, lambda: root(item.make()))
            case "strict":
                scalar = self._scalar()
                strict = self._derive(
                    self._base({"strict": True}), field_0=(scalar.annotation, ...)
                )
                return Kind(strict, lambda: strict(field_0=scalar.make()))
        return Kind(self._define(TypeAliasType, item.annotation), item.make)

    def _either(self, *members: Kind) -> Kind:
        annotation = reduce(or_, (Annotated[one.annotation, ""] for one in members))
        return Kind(annotation, lambda: self.random.choice(members).make())

    def _some(self, item: Kind) -> list[Any]:
        return [item.make() for _ in range(self.random.randint(0, 3))]

    def _derive(self, base: type[BaseModel], **fields: Any) -> Any:
        return self._define(create_model, __base__=base, __module__=self.module.__name__, **fields)

    def _define(self, define: Callable[..., Any], *arguments: Any, **options: Any) -> Any:
        self._count += 1
        name = f"Type{self._count}"
        setattr(self.module, name, define(name, *arguments, **options))
        return getattr(self.module, name)

    def _use(self, feature: str) -> str:
        self.used.add(feature)
        return feature
