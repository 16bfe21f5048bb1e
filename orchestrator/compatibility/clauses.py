"""Finds the clauses around a suspended await that the manual forbids in a flow.

Flows written for release 0.1.0 (commits 2762885 and 9ee530c) need this. It had no `StepError`, and
a failed locking step always aborted its flow, so a bare `except:` from that time must not turn the
abort into a commit. This module reads Python's own table of exception handlers, and runs none of
the app's code. A clause that it cannot read counts as `DELIBERATE`, which leaves the decision to
Python.
"""

import dis
import gc
import inspect
from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from enum import IntEnum
from functools import lru_cache
from itertools import pairwise
from types import CodeType, FrameType, FunctionType
from typing import Any, Final

Expression = Sequence[dis.Instruction]
_VARIABLES: Final = ("LOAD_GLOBAL", "LOAD_DEREF", "LOAD_FAST")
_WRAPPERS: Final = ("async_generator_asend", "coroutine_wrapper")


class Clause(IntEnum):
    """What an error would meet. Of several clauses, the highest counts."""

    NONE = 0
    FINALLY = 1
    # Catches BaseException.
    CATCH_ALL = 2
    # Catches the error for what it is, or may do so.
    DELIBERATE = 3


def clauses_around(
    awaitable: Any,
    error: type[BaseException],
    branches_of: Callable[[FrameType], Sequence[Any]],
    outer: Clause = Clause.NONE,
) -> Iterator[tuple[Any, Clause]]:
    """Yield each awaitable that this one waits for, with the clause that its error would meet."""
    while awaitable is not None and outer is not Clause.DELIBERATE:
        if type(awaitable).__name__ in _WRAPPERS:
            # No attribute exposes the wrapped coroutine or generator, but it is the first referent.
            awaitable = gc.get_referents(awaitable)[0]
        frame, awaited = _state_of(awaitable)
        if frame is None:
            return
        yield awaitable, outer
        if branches := branches_of(frame):
            for branch in branches:
                yield from clauses_around(branch, error, branches_of, outer)
            return
        outer = max(outer, _clause_in(awaitable, frame, error))
        awaitable = awaited


def _state_of(one: Any) -> tuple[FrameType | None, Any]:
    """Return the frame of a coroutine or generator, and the object that it awaits."""
    if inspect.iscoroutine(one):
        return one.cr_frame, one.cr_await
    if inspect.isasyncgen(one):
        return one.ag_frame, one.ag_await
    return (one.gi_frame, one.gi_yieldfrom) if inspect.isgenerator(one) else (None, None)


def _clause_in(owner: Any, frame: FrameType, error: type[BaseException]) -> Clause:
    handlers = _handlers_at(frame.f_code, frame.f_lasti, error.__name__)
    found = [handlers.clause]
    found += [
        _clause_of_types(_value_of(expression, frame), error) for expression in handlers.expressions
    ]
    if handlers.managers:
        exits = list(_exits_of(owner))
        found += [_clause_of_manager(*manager, error) for manager in exits]
        if len(exits) != handlers.managers:
            return Clause.DELIBERATE
    return max(found)


def _clause_of_types(types: Any, error: type[BaseException]) -> Clause:
    if type(types) is tuple:
        return max((_clause_of_types(kind, error) for kind in types), default=Clause.NONE)
    if types is BaseException:
        return Clause.CATCH_ALL
    return Clause.NONE if isinstance(types, type) and types is not error else Clause.DELIBERATE


def _value_of(expression: Expression, frame: FrameType) -> Any:
    """Evaluate variables, attributes and tuples; return None for anything else."""
    stack: list[Any] = []
    for instruction in expression:
        if instruction.opname.startswith(_VARIABLES) and isinstance(instruction.argval, str):
            scope = frame.f_globals if instruction.opname == "LOAD_GLOBAL" else frame.f_locals
            stack.append(scope.get(instruction.argval, frame.f_builtins.get(instruction.argval)))
        elif instruction.opname == "LOAD_ATTR":
            stack.append(inspect.getattr_static(stack.pop(), instruction.argval, None))
        elif instruction.opname == "BUILD_TUPLE" and instruction.argval:
            count = instruction.argval
            items = tuple(stack[-count:])
            del stack[-count:]
            stack.append(items)
        elif instruction.opname != "EXTENDED_ARG":
            return None
    return stack.pop() if stack else None


def _exits_of(owner: Any) -> Iterator[tuple[Any, Any]]:
    """Yield the exit method and the manager of each open `with`, from the frame's stack."""
    for referent, following in pairwise([*gc.get_referents(owner), None]):
        is_routine = type(referent).__module__ == "builtins" and inspect.isroutine(referent)
        if is_routine and getattr(referent, "__name__", "") in ("__exit__", "__aexit__"):
            # Since Python 3.14, the stack has the unbound method and then the manager.
            yield getattr(referent, "__func__", referent), getattr(referent, "__self__", following)


def _clause_of_manager(leave: Any, manager: Any, error: type[BaseException]) -> Clause:
    if not isinstance(leave, FunctionType):
        return Clause.NONE
    if leave is suppress.__exit__:
        return _clause_of_types(vars(manager).get("_exceptions"), error)
    if leave.__module__ == "contextlib":
        generator = vars(manager).get("gen")
        frame, _ = _state_of(generator)
        if frame:
            return _clause_in(generator, frame, error)
    return _clause_of_exit(leave.__code__)


@lru_cache(maxsize=256)
def _clause_of_exit(code: CodeType) -> Clause:
    """An exit method makes no choice if it always returns the same constant."""
    results = set()
    for before, instruction in pairwise(dis.get_instructions(code)):
        if instruction.opname == "RETURN_CONST":
            results.add(bool(instruction.argval))
        elif instruction.opname == "RETURN_VALUE" and before.opname == "LOAD_CONST":
            if instruction.is_jump_target:
                # Another branch may arrive here with another value.
                return Clause.DELIBERATE
            results.add(bool(before.argval))
        elif instruction.opname in ("RETURN_VALUE", "RAISE_VARARGS"):
            return Clause.DELIBERATE
    if len(results) != 1:
        return Clause.DELIBERATE
    return Clause.CATCH_ALL if True in results else Clause.NONE


class _Handlers:
    """The exception handlers around one instruction.

    Attributes:
        clause: the highest of those that need no evaluation.
        expressions: the code of each expression after an `except`.
        managers: the number of open `with` blocks.
    """

    def __init__(self, code: CodeType, offset: int, error_name: str) -> None:
        self.clause = Clause.NONE
        self.managers = 0
        self._error_name = error_name
        self.expressions: list[Expression] = []
        bytecode: Any = dis.Bytecode(code)
        self._code: list[dis.Instruction] = [
            instruction for instruction in bytecode if instruction.opname != "NOP"
        ]
        self._targets = {
            at: entry.target
            for entry in bytecode.exception_entries
            for at in range(entry.start, entry.end)
        }
        while offset := self._targets.get(offset, 0):
            if self._at(offset).opname == "PUSH_EXC_INFO":
                self.clause = max(self.clause, self._read(offset))

    def _read(self, offset: int) -> Clause:
        code = self._from(offset + 1)
        cleanup = self._targets[offset]
        # The statements nested in a handler have another cleanup block.
        own = [
            (instruction, following)
            for instruction, following in pairwise(code)
            if self._targets.get(instruction.offset) == cleanup
        ]
        if code[0].opname == "WITH_EXCEPT_START":
            self.managers += 1
            return Clause.NONE
        if any(instruction.opname == "CHECK_EG_MATCH" for instruction, _ in own):
            return Clause.DELIBERATE
        matches = [
            instruction.offset for instruction, _ in own if instruction.opname == "CHECK_EXC_MATCH"
        ]
        if matches or code[0].opname == "POP_TOP":
            return self._read_excepts(offset + 1, matches)
        # A `return`, `break` or `continue` in a `finally` block discards any exception.
        discards = any(
            after.opname == "POP_EXCEPT" and self._targets.get(after.offset) != cleanup
            for _, after in own
        )
        return Clause.CATCH_ALL if discards else Clause.FINALLY

    def _read_excepts(self, start: int, matches: list[int]) -> Clause:
        for match in matches:
            expression = self._between(start, match)
            self.expressions.append(expression)
            start = next(
                instruction.argval
                for instruction in self._from(match)
                if "JUMP" in instruction.opname
            )
            # Release 0.2.0 let `except BaseException` test for the error with `isinstance`.
            names = [
                instruction.argval for instruction in (*expression, *self._between(match, start))
            ]
            caught_name = names[0]
            if caught_name == "BaseException" and self._error_name in names:
                return Clause.DELIBERATE
        return Clause.CATCH_ALL if self._at(start).opname == "POP_TOP" else Clause.NONE

    def _at(self, offset: int) -> dis.Instruction:
        """Return the instruction at an offset, or the next one if a NOP was left out there."""
        return self._from(offset)[0]

    def _from(self, start: int) -> list[dis.Instruction]:
        return [instruction for instruction in self._code if instruction.offset >= start]

    def _between(self, start: int, end: int) -> list[dis.Instruction]:
        return [instruction for instruction in self._code if start <= instruction.offset < end]


_handlers_at = lru_cache(maxsize=256)(_Handlers)
