"""An error in an app's own code is reported with its line, and without secrets."""

from __future__ import annotations

import asyncio
import functools
import inspect
import json
from dataclasses import dataclass
from decimal import Decimal

import pytest
from pydantic import BaseModel, SecretBytes, SecretStr

from raytx.app_code import user_code
from raytx.app_code.user_code import describe_failure, traceback_end
from raytx.limits import MESSAGE_CHARS_MAX

SECRET = "hunter-two"


class Login(BaseModel):
    name: str = "ann"
    word: SecretStr = SecretStr(SECRET)


class Port(BaseModel):
    number: int


class SpeechlessError(Exception):
    def __str__(self):
        raise RuntimeError


def caught(call):
    try:
        call()
    except Exception as error:  # noqa: BLE001
        return error
    raise AssertionError("nothing was raised")


def in_a_library():
    return json.loads("{half")


def deeper():
    return Decimal(10) / in_a_library()


def from_a_cause():
    try:
        {}["sku"]
    except KeyError as error:
        raise LookupError("no price") from error


async def in_a_group():
    async with asyncio.TaskGroup() as group:
        group.create_task(asyncio.to_thread(in_a_library))


def of_pydantic():
    return Port(number="five and twenty")


@pytest.mark.parametrize(
    ("call", "where", "told"),
    [
        (in_a_library, in_a_library, "JSONDecodeError: Expecting property name"),
        (deeper, in_a_library, "JSONDecodeError"),
        (functools.partial(deeper), in_a_library, "JSONDecodeError"),
        (from_a_cause, from_a_cause, "LookupError: no price"),
        (lambda: asyncio.run(in_a_group()), in_a_library, "JSONDecodeError"),
        (of_pydantic, of_pydantic, "ValidationError: number: Input should be a valid integer"),
    ],
)
def test_the_description_names_the_last_line_of_the_apps_code(call, where, told):
    text = describe_failure(caught(call))
    lines, first = inspect.getsourcelines(where)
    number = int(text.partition(f"({__file__}, line ")[2].partition(",")[0])
    assert first < number < first + len(lines)
    assert f"in {where.__name__}: {lines[number - first].strip()})" in text
    assert text.startswith(told)


def test_the_app_may_be_an_installed_package():
    own = f"{user_code._ROOT}/"
    libraries = "/venv/lib/python3.11/site-packages/"
    files = [
        f"{own}runner.py",
        f"{libraries}shop/orders.py",
        f"{libraries}shop/prices.py",
        f"{libraries}pydantic/main.py",
    ]
    assert user_code._own_step(files) == 2
    assert user_code._own_step([f"{own}runner.py", f"{own}orders.py"]) == -1


def test_an_error_that_was_never_raised_has_no_line():
    assert describe_failure(ValueError("x")) == "ValueError: x"
    assert describe_failure(TimeoutError()) == "TimeoutError"
    assert describe_failure(SpeechlessError()) == "SpeechlessError: its __str__ raised RuntimeError"


def test_a_traceback_begins_in_the_apps_code_and_has_the_cause():
    text = traceback_end(caught(from_a_cause))
    assert text.index("KeyError: 'sku'") < text.index("LookupError: no price")
    assert '{}["sku"]' in text


def test_a_long_message_is_truncated_and_keeps_its_line():
    def endless():
        raise ValueError("x" * 100_000)

    text = describe_failure(caught(endless))
    assert len(text) <= MESSAGE_CHARS_MAX
    assert "in endless: raise ValueError" in text
    assert len(traceback_end(caught(endless), 300)) <= 305


def test_the_traceback_of_endless_recursion_is_short():
    def again():
        return again()

    error = caught(again)
    assert "RecursionError" in describe_failure(error)
    assert len(traceback_end(error)) < user_code.TRACEBACK_CHARS_MAX


def unwrapped(login):
    return int(login.word.get_secret_value())


def in_a_list(logins):
    return {}[logins["all"][0].word.get_secret_value()]


def of_bytes():
    key = SecretBytes(b"\x00raw-key")
    raise ValueError(f"bad key {key.get_secret_value()!r}")


def of_a_cause(login):
    try:
        unwrapped(login)
    except ValueError as error:
        raise RuntimeError("cannot log in") from error


def parse(raw):
    try:
        return int(raw)
    except ValueError as error:
        raise RuntimeError("not a number") from error


def of_a_cause_that_has_the_text_only(login):
    parse(login.word.get_secret_value())


def of_an_error_that_quotes_its_cause():
    try:
        unwrapped(Login())
    except ValueError as error:
        raise RuntimeError(f"cannot log in: {error}") from error


def of_an_error_that_hides_its_cause():
    try:
        unwrapped(Login())
    except ValueError as error:
        raise RuntimeError(f"cannot log in: {error}") from None


def of_a_task(login):
    async def check(raw):
        int(raw)

    async def run():
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(check(login.word.get_secret_value()))

    asyncio.run(run())


def of_a_known_look():
    raise PermissionError("password=letmein tok_visa 4111111111111111")


def at_the_cut(login):
    raise ValueError(
        "x" * (user_code.SHOWN_CHARS_MAX - 40) + login.word.get_secret_value() + "x" * 100
    )


def of_an_input():
    Port(number=SECRET)


@pytest.mark.parametrize(
    "call",
    [
        lambda: unwrapped(Login()),
        lambda: in_a_list({"all": [Login()]}),
        of_bytes,
        lambda: of_a_cause(Login()),
        lambda: of_a_cause_that_has_the_text_only(Login()),
        of_an_error_that_quotes_its_cause,
        of_an_error_that_hides_its_cause,
        lambda: of_a_task(Login()),
        lambda: at_the_cut(Login()),
        of_a_known_look,
        of_an_input,
    ],
)
def test_no_secret_is_shown(call):
    error = caught(call)
    for text in (describe_failure(error), traceback_end(error)):
        for secret in (SECRET, SECRET[:6], "raw-key", "letmein", "tok_visa", "4111"):
            assert secret not in text


@dataclass(slots=True)
class Keys:
    words: frozenset[SecretStr]


def test_a_secret_in_a_dataclass_or_a_set_is_hidden():
    def unlock(keys):
        raise ValueError([one.get_secret_value() for one in keys.words])

    error = caught(lambda: unlock(Keys(frozenset({SecretStr(SECRET)}))))
    assert "ValueError: ['[redacted]']" in describe_failure(error)
