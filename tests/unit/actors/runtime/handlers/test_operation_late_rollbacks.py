"""Only a rollback that reads `call.reference` asks for late rollbacks."""

import asyncio
import copy
import dataclasses
import logging
import pickle
import pprint

import pydantic_core
import pytest
from rich.pretty import pretty_repr

from raytx import Call, Service
from raytx.actors.runtime.handlers.operation import UNDONE_BY_REQUEST
from raytx.wire.messages import Command, Kind

COPIES = {
    "copy": copy.copy,
    "deepcopy": copy.deepcopy,
    "copy.replace": lambda call: copy.replace(call, attempt=2),
    "dataclasses.replace": lambda call: dataclasses.replace(call, idempotency_key="own"),
    "pickle": lambda call: pickle.loads(pickle.dumps(call)),
}
OUTPUTS = {
    "f-string": lambda call: f"{call} {call!r}",
    "logging": lambda call: logging.makeLogRecord({"msg": "%s", "args": (call,)}).getMessage(),
    "pprint": lambda call: pprint.pformat(call, width=20),
    "rich": pretty_repr,
    "asdict": dataclasses.asdict,
    "astuple": dataclasses.astuple,
    "pydantic": pydantic_core.to_json,
}
OTHER_USES = {
    "list of fields": dataclasses.fields,
    "some fields": lambda call: [getattr(call, one.name) for one in dataclasses.fields(call)[1:]],
    "another reference": lambda call: dataclasses.replace(call, reference="other"),
    "comparison": lambda call: {call, copy.copy(call)},
    "other fields": lambda call: (call.idempotency_key, call.attempt, call.transaction, call.step),
}


def asks_for_late_rollbacks(use, *, is_plain=False):
    class Cards(Service):
        name = "cards"
        commit_charge = None

        async def prepare_charge(self, call: Call, number: str) -> str: ...

        async def rollback_charge(self, call: Call, number: str, result: str | None) -> None:
            use(call)

    class PlainCards(Cards):
        def rollback_charge(self, call: Call, number: str, result: str | None) -> None:
            use(call)

    operation = (PlainCards if is_plain else Cards)().bound["charge"]
    command = Command("order", "charge", Kind.ROLLBACK, attempt=1, epoch=1, operation="charge")
    request = operation.request.model_validate("1001")
    return asyncio.run(operation.call_external(command, request)) is not UNDONE_BY_REQUEST


@pytest.mark.parametrize("is_plain", [False, True])
@pytest.mark.parametrize("name", [*COPIES, *OUTPUTS, *OTHER_USES])
def test_printing_or_copying_the_call_changes_nothing(name, is_plain):
    use = (COPIES | OUTPUTS | OTHER_USES)[name]
    assert not asks_for_late_rollbacks(use, is_plain=is_plain)
    assert asks_for_late_rollbacks(lambda call: (use(call), call.reference), is_plain=is_plain)
    assert asks_for_late_rollbacks(lambda call: (call.reference, use(call)), is_plain=is_plain)


@pytest.mark.parametrize("name", COPIES)
def test_the_reference_may_be_read_from_a_copy(name):
    assert asks_for_late_rollbacks(lambda call: COPIES[name](call).reference)


@pytest.mark.parametrize("name", OUTPUTS)
def test_the_output_shows_the_reference(name):
    shown = []
    asks_for_late_rollbacks(lambda call: shown.append(OUTPUTS[name](call)))
    assert "order-charge" in str(shown[0]).replace("order-charge-rollback", "")


def test_a_handler_may_read_every_field_itself():
    assert asks_for_late_rollbacks(
        lambda call: (
            call.reference,
            call.idempotency_key,
            call.attempt,
            call.transaction,
            call.step,
        )
    )
