"""After a loss, keeps a step that a provider has served from being sent with another request.

A provider that recognises the key would repeat its old answer, so the books would differ from the
payment. The lost request is unknown. It is *certain* to equal the new one only if it rests on
nothing but the surviving log and the answers to other served steps. Otherwise the transaction is
parked, until an operator has compared the two, and names the step as `STEP@DIGEST`. Only the steps
that the operator has named with `--served` are checked; a plain retry sends its requests even if
they have changed.

To find out what a request rests on, the app's code runs again with `Withheld` results.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from hashlib import blake2b
from typing import Any, Final, NoReturn

from raytx.app_code.time_limit import CALL_S_MAX, TookTooLongError
from raytx.definitions.definition import BuilderError, Context, Step, decode_plain
from raytx.limits import clipped
from raytx.orchestrator.core.core_call import CoreCall
from raytx.orchestrator.core.policy import loss_rules
from raytx.orchestrator.core.policy.loss_rules import served_step
from raytx.orchestrator.core.state.transaction import Transaction
from raytx.values.parameters import decode_named
from raytx.values.redaction import redact

REQUEST_CHARS_MAX: Final = 400


class Withheld:
    """Stands for a value that may have been different in the lost run, and reports any use."""

    def __init__(self, note_use: Callable[[], None]) -> None:
        self._note_use = note_use

    def __getattribute__(self, name: str) -> Any:
        object.__getattribute__(self, "_note_use")()
        return object.__getattribute__(self, name)

    def __bool__(self) -> bool:
        self._note_use()
        return False

    # These three report the use through `__bool__`. What they return does not matter.
    def __eq__(self, _other: object) -> bool:
        return bool(self)

    def __hash__(self) -> int:
        return bool(self)

    def __repr__(self) -> str:
        return str(bool(self))

    def _refuse(self, *_arguments: object) -> NoReturn:
        """Report the use before raising, because the app's code may catch the error."""
        self._note_use()
        raise TypeError("the value is withheld")

    __getitem__ = _refuse
    __iter__ = _refuse
    __len__ = _refuse
    __contains__ = _refuse
    __index__ = _refuse
    __float__ = _refuse
    __round__ = _refuse
    __lt__ = _refuse
    __le__ = _refuse
    __gt__ = _refuse
    __ge__ = _refuse
    __neg__ = _refuse
    __abs__ = _refuse
    __format__ = _refuse
    __add__ = _refuse
    __sub__ = _refuse
    __mul__ = _refuse
    __truediv__ = _refuse
    __floordiv__ = _refuse
    __mod__ = _refuse
    __radd__ = _refuse
    __rsub__ = _refuse
    __rmul__ = _refuse
    __rtruediv__ = _refuse
    __rfloordiv__ = _refuse
    __rmod__ = _refuse


def is_compared_by_identity(value: Any) -> bool:
    """Whether code may test the value with `is`, which `Withheld` cannot notice."""
    return isinstance(value, bool | Enum)


def may_send(
    call: CoreCall, txn: Transaction, step: str, request: bytes, is_certain: Callable[[], bool]
) -> bool:
    """Park the transaction and return False if this step is served, and its request in doubt."""
    if step not in txn.lost_run.served:
        return True
    confirmed = confirmation(step, request)
    if confirmed in txn.lost_run.finding or (not txn.begun.may_have_new_input and is_certain()):
        return True
    shown = clipped(str(redact(decode_named(request))), REQUEST_CHARS_MAX) if request else "unknown"
    call.enforce(txn, loss_rules.on_doubted_request(step, confirmed, shown))
    return False


def confirmation(step: str, request: bytes) -> str:
    return f"{step}@{blake2b(request, digest_size=4).hexdigest()}"


def with_confirmation(finding: Iterable[str], found: str) -> list[str]:
    """Return the served steps with a `Parked.confirmation` among them; none if that is empty."""
    if not found:
        return []
    return [*(other for other in finding if served_step(other) != served_step(found)), found]


def may_send_declared(call: CoreCall, txn: Transaction, step: Step) -> bool:
    """Like `may_send`, for a step of a `Saga`, of which no result is in the log."""
    flow = txn.definition
    if flow is None or step.name not in txn.lost_run.served:
        return True
    results = {name: txn.steps[name].result for name in flow.reads[step.name]}
    uses: list[bool] = []

    def build(instead: Callable[[Any], Any]) -> bytes:
        # The result of an earlier step after the commit is not known yet.
        values = {
            name: decode_plain(result) if result else None for name, result in results.items()
        }
        for name, result in results.items():
            if name not in txn.lost_run.served or not result:
                values[name] = instead(values[name])
        transaction = instead(txn.id) if txn.begun.due_ms else txn.id
        context = Context(transaction, flow.decode_input(txn.begun.input), values)
        with suppress(BuilderError, TookTooLongError):
            return call.limit.call(CALL_S_MAX, step.build, context, call.new_context)
        return b""

    def withhold(value: Any) -> Withheld:
        uses.append(is_compared_by_identity(value))
        return Withheld(lambda: uses.append(True))

    def is_certain() -> bool:
        is_same = request != b"" and request == build(withhold) == build(lambda _: None)
        return is_same and not any(uses)

    request = build(lambda value: value)
    return may_send(call, txn, step.name, request, is_certain)
