"""Runs an app's code (handlers, request builders) in its own context, and describes its errors.

An error's description shows the app's line that failed, and omits secrets and the frames of
libraries.
"""

import decimal
import inspect
import sysconfig
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import Context, ContextVar, copy_context
from dataclasses import fields, is_dataclass
from itertools import islice
from pathlib import Path
from types import FrameType
from typing import Any

from pydantic import BaseModel, ValidationError

from raytx.app_code.import_path import source_file_of
from raytx.errors import RaytxError
from raytx.limits import clipped
from raytx.values.codec import describe
from raytx.values.redaction import REDACTED, is_secret_name, redact
from raytx.values.value_types import Secret

# How much of an exception's text is shown, leaving room for the file and line in a message of 1,000
# characters.
SHOWN_CHARS_MAX = 600
# How much of an exception's text is searched for secrets. The search precedes truncation, so that
# no partial secret remains.
READ_CHARS_MAX = 20_000
# How much of the failing source line is shown.
SOURCE_CHARS_MAX = 120
TRACEBACK_CHARS_MAX = 4_000
# How many traceback frames are shown for each exception.
FRAMES_MAX = 12
# How many exceptions of a chain of causes are shown.
CHAIN_MAX = 4
# Limits on the search for secrets: the number of related errors, and the total number of values in
# their frames.
_RELATED_MAX = 100
_VALUES_MAX = 2_000
# Shorter secrets are not removed, because they would match too much ordinary text.
_SECRET_CHARS_MIN = 3

_ROOT = Path(__file__).parents[1]
_OWN = f"{_ROOT}/"
# These raytx packages also contain example apps.
_WITH_APPS = (f"{_OWN}actors/", f"{_OWN}loadgen/")
_RUNTIME = f"{_OWN}actors/runtime/"
_STANDARD = tuple(f"{sysconfig.get_path(name)}/" for name in ("stdlib", "platstdlib"))
_INSTALLED = ("/site-packages/", "/dist-packages/")
# The installed packages that define an app. The empty name stands for code that is not installed.
_APP_PACKAGES = {""}

ContextMaker = Callable[[], Context]
# Maps each distinct failure to the end of its traceback. A failure is identified by its exception
# type and the lines that led to the exception.
Tracebacks = dict[tuple[str, ...], str]
_collected: ContextVar[Tracebacks | None] = ContextVar("collected", default=None)


def _variable_of_decimal() -> ContextVar[decimal.Context]:
    context = Context()
    context.run(decimal.getcontext)
    return next(iter(context))


_DECIMAL = _variable_of_decimal()
# The decimal context of the most recently loaded app, and whether that context differs from a new
# thread's default.
_app_decimal: decimal.Context | None = None
_is_customised = False
# This variable overrides `_app_decimal` in a program, which may use several apps at once.
_OWN_DECIMAL: ContextVar[decimal.Context | None] = ContextVar("app_decimal", default=None)


def use_decimal_context(context: decimal.Context) -> None:
    """Set the decimal context of the app's code in this process. Nobody may change it later."""
    global _app_decimal, _is_customised  # noqa: PLW0603 - one context for the whole process
    # Compare the reprs, because contexts compare by identity.
    _is_customised = repr(context) != repr(decimal.DefaultContext)
    _app_decimal = context


def use_decimal_context_here(context: decimal.Context) -> None:
    """Like `use_decimal_context`, but only for the current context and its copies."""
    _OWN_DECIMAL.set(context)
    _DECIMAL.set(context.copy())


def with_decimal_context[T](context: decimal.Context, work: Callable[[Any], T], argument: Any) -> T:
    """Call a function that runs the code of the app with this decimal context."""
    if context is (_OWN_DECIMAL.get() or _app_decimal):
        return work(argument)
    token = _OWN_DECIMAL.set(context)
    try:
        return work(argument)
    finally:
        _OWN_DECIMAL.reset(token)


def fresh_context() -> Context:
    """A context for one call of the app's code, with the app's decimal context.

    Context variables that the call sets, and its changes to the decimal context, are discarded
    afterwards.
    """
    context = copy_context()
    # Copying a decimal context is the slowest part of this function, so skip the copy if possible.
    # If the context variable is unset, `decimal` copies its default on first use, and code that
    # uses no decimals pays nothing.
    own = _OWN_DECIMAL.get()
    if own is None and not _is_customised:
        if _DECIMAL not in context:
            return context
        if len(context) == 1 and _app_decimal is not None:
            return Context()
    context.run(_DECIMAL.set, (own or _app_decimal or context[_DECIMAL]).copy())
    return context


def context_maker() -> ContextMaker:
    """Like `fresh_context`, but cheaper for many calls in a row in the current context."""
    template = fresh_context()
    # Copies of the template would share its decimal context, which is mutable.
    return fresh_context if _DECIMAL in template else template.copy


def branch_context() -> Context:
    """Return an independent copy of the current context, with its own decimal context."""
    context = copy_context()
    if _DECIMAL in context:
        context.run(_DECIMAL.set, context[_DECIMAL].copy())
    return context


def is_app_error(error: BaseException) -> bool:
    """Return whether an error affects only one call of the app's code, not the process.

    Such errors include `sys.exit()` and panics in Rust libraries. If they were allowed to terminate
    the process, the retried call would terminate the next process too.
    """
    return isinstance(error, (Exception, SystemExit)) or type(error).__module__ == "pyo3_runtime"


def describe_failure(error: BaseException, handler: Any = None) -> str:
    """Describe an error in an app's code: type, message, file, line and source line.

    The line shown is the last line of the app's own code, even if a library raised the error,
    because the app probably passed the library a bad argument. The text has no secrets and at most
    1,000 characters. If no code of the app was running, as when an ORM flushes after `handler` has
    returned, the first line of that handler is shown.
    """
    cause, *groups = _members(error)
    _collect(error, cause)
    secrets = _secrets(error)
    text = clipped(without_secrets(secrets, _text_of(cause)), SHOWN_CHARS_MAX)
    if isinstance(cause, RuntimeError) and "attached to a different loop" in _text_of(cause):
        text = (
            "RuntimeError: an asyncio client is attached to a different loop: create all of a "
            "service's clients in its __init__, or give connect the app's import path"
        )
    # A syntax error's message already names the line.
    if isinstance(cause, SyntaxError):
        return text
    # An exception from a library's task has no frame of the app, but the enclosing exception group
    # may have such a frame.
    raised = max(
        (cause, *groups), key=lambda candidate: (_has_own_line(candidate), failed_in_app(candidate))
    )
    steps = traceback.extract_tb(raised.__traceback__)
    return text + (_line_of_absent(handler, steps) or app_line(steps, secrets))


def _line_of_absent(handler: Any, steps: traceback.StackSummary) -> str:
    """Name a handler if a library has failed on its behalf, without any frame of the app."""
    code = getattr(inspect.unwrap(handler), "__code__", None)
    files = [step.filename for step in steps]
    if code is None or code.co_filename in files or any(map(is_own_file, files)):
        return ""
    if not any(map(is_app_file, files)):
        return ""
    file = source_file_of(code.co_filename)
    return f" ({file}, line {code.co_firstlineno}, in {code.co_name})"


def app_line(steps: traceback.StackSummary, secrets: Iterable[str] = ()) -> str:
    """The app's last file, line and source line in a stack, in parentheses; "" if there is none."""
    if not steps:
        return ""
    at = steps[_own_step([step.filename for step in steps])]
    is_example = at.filename.startswith(_WITH_APPS) and not at.filename.startswith(_RUNTIME)
    # The stack has no frame of the app.
    if _is_raytx(at.filename) and not is_example:
        return ""
    source = f": {clipped(without_secrets(secrets, at.line), SOURCE_CHARS_MAX)}" if at.line else ""
    return f" ({source_file_of(at.filename)}, line {at.lineno}, in {at.name}{source})"


def location_of(function: Any) -> str:
    """Return a function's file and line, for errors about its result; "" if they are unknown."""
    code = getattr(inspect.unwrap(function), "__code__", None)
    return (
        f" ({source_file_of(code.co_filename)}, line {code.co_firstlineno}, {code.co_name})"
        if code
        else ""
    )


def failed_in_app(error: BaseException) -> bool:
    """Whether an error occurred while running or parsing the app's code or a library.

    If not, raytx itself detected the problem.
    """
    files = [frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__)]
    return isinstance(error, SyntaxError) or any(map(is_app_file, files))


def is_app_file(file: str) -> bool:
    """Whether a file belongs to the app or an installed package, and not to raytx or Python."""
    return not _is_raytx(file) and not _is_standard(file)


def note_app_file(file: str) -> None:
    """Count the installed package that has this file, if there is one, as the app's own code."""
    if not _is_raytx(file):
        _APP_PACKAGES.add(_package(file))


def app_test(files: Sequence[str]) -> Callable[[str], bool]:
    """Return a test for the app's own files, given the files of a stack, outermost first.

    The app may have parts in other installed packages than the one that defines it. A stack without
    the app's own files is therefore attributed to the first package that raytx has called, unless
    that is pydantic, which calls the app's validators.
    """
    if any(map(is_own_file, files)):
        return is_own_file
    packages = (_package(file) for file in files if is_app_file(file))
    package = next((package for package in packages if package != "pydantic"), None)
    return lambda file: _package(file) == package


def traceback_end(error: BaseException, chars_max: int = TRACEBACK_CHARS_MAX) -> str:
    """Return the traceback from the app's code onwards, with causes and without secrets."""
    chain = list(islice(_causes(_members(error)[0]), CHAIN_MAX))
    text = without_secrets(_secrets(error), "\n".join(map(_trace, reversed(chain))))
    return text if len(text) <= chars_max else f"[...]{text[-chars_max:]}"


@contextmanager
def tracebacks_collected() -> Iterator[Tracebacks]:
    """Collect the tracebacks of failures described in the block, for callers without a log."""
    found: Tracebacks = {}
    token = _collected.set(found)
    try:
        yield found
    finally:
        _collected.reset(token)


def add_tracebacks(tracebacks: Tracebacks) -> None:
    """Add the tracebacks of another process or block to those that are being collected."""
    if (found := _collected.get()) is not None:
        for failure, text in tracebacks.items():
            found.setdefault(failure, text)


def _collect(error: BaseException, cause: BaseException) -> None:
    found = _collected.get()
    # The messages of these errors are sufficient without a traceback.
    if found is None or isinstance(cause, RaytxError | SyntaxError) or not is_app_error(cause):
        return
    lines = [
        f"{frame.f_code.co_filename}:{line}"
        for frame, line in traceback.walk_tb(cause.__traceback__)
        if is_app_file(frame.f_code.co_filename)
    ]
    key = (type(cause).__name__, *lines)
    if key not in found and failed_in_app(error):
        found[key] = traceback_end(error)


def _trace(error: BaseException) -> str:
    steps = traceback.extract_tb(error.__traceback__)
    in_app = [number for number, step in enumerate(steps) if is_app_file(step.filename)] or [0]
    # Between two frames of the app, raytx has only passed a call on, as to a thread.
    passed = [step for step in steps[in_app[0] : in_app[-1]] if not _is_raytx(step.filename)]
    shown = [*passed, *steps[in_app[-1] :]]
    return "".join(traceback.format_list(shown[-FRAMES_MAX:])) + "\n".join(
        [_text_of(error), *map(str, getattr(error, "__notes__", ()))]
    )


def _text_of(error: BaseException) -> str:
    """Return an error's type and message, omitting the values that pydantic's errors quote."""
    try:
        message = describe(error) if isinstance(error, ValidationError) else str(error)
    except Exception as failed:  # noqa: BLE001 - a broken __str__ of the app's own exception
        message = f"its __str__ raised {type(failed).__name__}"
    return (
        f"{type(error).__name__}: {message[:READ_CHARS_MAX]}" if message else type(error).__name__
    )


def _members(error: BaseException) -> list[BaseException]:
    """Return the first error of an exception group, followed by its enclosing groups."""
    found = [error]
    while isinstance(found[0], BaseExceptionGroup):
        found.insert(0, found[0].exceptions[0])
    return found


def _causes(error: BaseException | None) -> Iterator[BaseException]:
    while error is not None:
        yield error
        error = error.__cause__ or (None if error.__suppress_context__ else error.__context__)


def _own_step(files: Sequence[str]) -> int:
    """Return the index of the traceback's last frame in the app's own code, or -1."""
    is_app = app_test(files)
    return max((number for number, file in enumerate(files) if is_app(file)), default=-1)


def _has_own_line(error: BaseException) -> bool:
    frames = traceback.walk_tb(error.__traceback__)
    return any(is_own_file(frame.f_code.co_filename) for frame, _ in frames)


def is_own_file(file: str) -> bool:
    """Whether a file belongs to the app, and not to raytx or a library."""
    return not _is_raytx(file) and not _is_library(file)


def _is_raytx(file: str) -> bool:
    return file.startswith(_OWN) or "/raytx_web/" in file


def _is_standard(file: str) -> bool:
    return file.startswith(("<frozen ", "<string>", "<sqlalchemy generated ")) or (
        file.startswith(_STANDARD) and not _package(file)
    )


def _is_library(file: str) -> bool:
    return _is_standard(file) or _package(file) not in _APP_PACKAGES


def _package(file: str) -> str:
    """The installed package that a file is in; "" if it is in none."""
    for folder in _INSTALLED:
        _, found, inside = file.rpartition(folder)
        if found:
            return inside.partition("/")[0]
    return ""


def without_secrets(secrets: Iterable[str], text: str) -> str:
    """Redact a text, and remove these secrets wherever they occur in it."""
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, REDACTED)
    return str(redact(text))


def _secrets(error: BaseException) -> set[str]:
    """Collect the secrets in the failed code's variables, which the error text may quote.

    The frames of the error's cause, context and group are searched too, because the error may quote
    a secret that appears only there.
    """
    related = _members(error)
    for cause in islice(related, _RELATED_MAX):
        related += [other for other in (cause.__cause__, cause.__context__) if other is not None]
    frames = dict.fromkeys(
        frame
        for error in related
        for frame, _ in traceback.walk_tb(error.__traceback__)
        if not _is_library(frame.f_code.co_filename)
    )
    return secrets_in(map(_locals, frames))


def secrets_in(values: Iterable[Any]) -> set[str]:
    """Collect the texts of the values that have a secret type or name, in a limited search."""
    waiting = list(values)
    found: set[str] = set()
    for _ in range(_VALUES_MAX):
        if not waiting:
            break
        value = waiting.pop()
        if isinstance(value, Secret):
            found.update(_spellings(value.get_secret_value()))
        elif isinstance(value, BaseModel):
            waiting.append(vars(value))
        elif is_dataclass(type(value)):
            # Search these last, because a dataclass may be large or part of a cycle.
            waiting[:0] = (getattr(value, field.name, None) for field in fields(value))
        elif isinstance(value, dict):
            waiting.extend(value.values())
            found.update(_named_secrets(value))
        elif isinstance(value, (list, tuple)):
            waiting.extend(value)
        elif isinstance(value, (set, frozenset)):
            waiting.extend(item for item in islice(value, _VALUES_MAX) if isinstance(item, Secret))
    return found


def _named_secrets(values: dict[Any, Any]) -> Iterator[str]:
    for name, value in islice(values.items(), _VALUES_MAX):
        if type(name) is str and type(value) is str and is_secret_name(name):
            yield from _spellings(value)


def _locals(frame: FrameType) -> dict[str, Any]:
    """Return a frame's variables, unless the frame belongs to raytx.

    Reading a frame's variables makes the frame keep references to them. raytx's own frames are
    skipped because one of their variables may be the error that is being handled.
    """
    return {} if _is_raytx(frame.f_code.co_filename) else dict(frame.f_locals)


def _spellings(secret: str | bytes) -> set[str]:
    text = secret.decode(errors="replace") if isinstance(secret, bytes) else secret
    return {
        spelt for spelt in (text, repr(secret).lstrip("b")[1:-1]) if len(spelt) >= _SECRET_CHARS_MIN
    }
