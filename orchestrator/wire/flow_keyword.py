"""Lets programs write `flow` for the arguments and fields that earlier releases named `saga`."""

from typing import Any, Final, Generic, Protocol, Self, TypeVar, overload

T = TypeVar("T")
T_co = TypeVar("T_co", covariant=True)

BOTH_NAMES: Final = "give the flow once, as `flow` or under its earlier name `saga`"


class _Omitted:
    def __repr__(self) -> str:
        return "<required>"


# The default of a required flow, which may come under either name, and of the arguments after it.
OMITTED: Final[Any] = _Omitted()


def required_flow(saga: T, flow: T) -> T:
    """Return the one of two arguments that is not `OMITTED`."""
    if flow is OMITTED:
        return required("flow", saga)
    if saga is not OMITTED:
        raise TypeError(BOTH_NAMES)
    return flow


def optional_flow(saga: T | None, flow: T | None) -> T | None:
    """Return the one of two arguments that is not None, if any."""
    if flow is None:
        return saga
    if saga is not None:
        raise TypeError(BOTH_NAMES)
    return flow


def required(name: str, value: T) -> T:
    if value is OMITTED:
        raise TypeError(f"missing a required argument: {name!r}")
    return value


class _HasSaga(Protocol[T_co]):
    @property
    def saga(self) -> T_co: ...


class SagaAlias(Generic[T]):
    """An attribute that returns its object's `saga`.

    Unlike a property, it gives way to a subclass that has a `flow` of its own: an instance may
    assign the attribute, and a dataclass does not mistake it for the default of a field.
    """

    @overload
    def __get__(self, instance: None, owner: type) -> Self: ...

    @overload
    def __get__(self, instance: _HasSaga[T], owner: type) -> T: ...

    def __get__(self, instance: _HasSaga[T] | None, owner: type) -> T | Self:
        if instance is not None:
            return instance.saga
        if vars(owner).get("flow") is not self:
            raise AttributeError(f"only an instance of {owner.__name__} has a flow")
        return self
