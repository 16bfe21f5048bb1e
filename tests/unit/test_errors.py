"""An error is unchanged after it has been sent to another process."""

import copy
import pickle

import pytest

from raytx.errors import (
    DefiniteError,
    ErrorCode,
    IndefiniteError,
    MissingResultsError,
    OverloadedError,
    RaytxError,
)


class UsersError(DefiniteError):
    """An error that a service defines."""


ERRORS = [
    RaytxError("OUT_OF_STOCK", "none is left"),
    DefiniteError(ErrorCode.CONFIG, "shards: 0 is not positive"),
    IndefiniteError(ErrorCode.UNREACHABLE, "log did not answer"),
    OverloadedError("1000 transactions are open", 250),
    UsersError("E_MINE", "text"),
    DefiniteError(ErrorCode.INVALID_INPUT, "no such query", field="name", is_missing=True),
    MissingResultsError("its value has been erased"),
]


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
@pytest.mark.parametrize("protocol", range(pickle.HIGHEST_PROTOCOL + 1))
def test_an_error_is_the_same_after_pickling(error, protocol):
    again = pickle.loads(pickle.dumps(error, protocol))
    assert type(again) is type(error)
    assert (again.code, again.message, str(again)) == (error.code, error.message, str(error))
    assert vars(again) == vars(error)


@pytest.mark.parametrize("error", ERRORS, ids=lambda error: type(error).__name__)
def test_an_error_can_be_copied(error):
    assert vars(copy.copy(error)) == vars(copy.deepcopy(error)) == vars(error)


def test_exception_notes_survive_copying():
    error = DefiniteError(ErrorCode.CONFIG, "text")
    error.add_note("while reading the file")
    assert pickle.loads(pickle.dumps(error)).__notes__ == ["while reading the file"]


@pytest.mark.parametrize(
    ("code", "field", "is_missing"),
    [
        (ErrorCode.INVALID_KEY, "key", False),
        (ErrorCode.UNKNOWN_SAGA, "saga", True),
        (ErrorCode.UNKNOWN, "", True),
        (ErrorCode.SERVICE_ERROR, "", False),
        ("OUT_OF_STOCK", "", False),
    ],
)
def test_the_code_and_not_the_message_implies_a_field(code, field, is_missing):
    error = DefiniteError(code, "top_up: something is wrong")
    assert error.field == field
    assert error.is_missing == is_missing


def test_a_subclass_keeps_the_field_that_it_has_set_itself():
    class FormError(RaytxError):
        def __init__(self, field: str) -> None:
            self.field = field
            super().__init__("BAD_FORM", "the form is invalid")

    assert FormError("email").field == "email"


def test_missing_results_are_a_raytx_error_that_does_not_deny_the_commit():
    error = MissingResultsError("its value has been erased")
    assert isinstance(error, RaytxError)
    assert isinstance(error, KeyError)
    assert not isinstance(error, DefiniteError)
    assert error.code == "E_RESULTS_MISSING"
    assert error.is_missing is True
    assert str(error) == error.args[0] == "its value has been erased"


@pytest.mark.parametrize(
    ("error", "should_repeat"),
    [
        (DefiniteError(ErrorCode.CONFIG, "text"), False),
        (DefiniteError(ErrorCode.DISK_FULL, "text"), True),
        (DefiniteError(ErrorCode.UNAVAILABLE, "text"), True),
        (IndefiniteError(ErrorCode.PENDING, "text"), True),
        (OverloadedError("text", 250), True),
    ],
)
def test_an_error_says_whether_to_repeat_the_request(error, should_repeat):
    assert error.should_repeat is should_repeat


@pytest.mark.parametrize("base", [RaytxError, DefiniteError, IndefiniteError])
def test_a_subclass_keeps_a_should_repeat_of_its_own(base):
    class ComputedError(base):
        @property
        def should_repeat(self):
            return "later"

    class AssignedError(base):
        def __init__(self, code, message):
            self.should_repeat = "later"
            super().__init__(code, message)

    for kind in (ComputedError, AssignedError):
        assert kind(ErrorCode.UNAVAILABLE, "text").should_repeat == "later"
