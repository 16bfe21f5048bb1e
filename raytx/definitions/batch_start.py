"""Checks the arguments of `Tx.start_all`, and builds the step that starts the batch."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

from raytx.definitions.asked import Asked
from raytx.definitions.batch import Batch, BatchResult
from raytx.definitions.definition import Definition, check_key
from raytx.errors import DefiniteError
from raytx.limits import REQUEST_BYTES_MAX
from raytx.wire.batches import BATCH_FLOW, batch_key
from raytx.wire.sends import StartStep

# The function's time limit starts afresh after this many inputs.
_INPUTS_PER_TIME_LIMIT: Final = 500


def start_of_batch(  # noqa: PLR0917 - the arguments of `Tx.start_all`
    asked: Asked,
    flow: Definition | str,
    inputs: Any,
    key: str,
    then: Definition | str | None,
    given: Any,
) -> StartStep:
    child = asked.newest(flow)
    if not isinstance(inputs, Mapping):
        asked.refuse(
            f"`inputs` must be a dict with the key and the input of each child; got a "
            f"{type(inputs).__name__}"
        )
    key = asked.other_key(key)
    own_key = batch_key(key)
    if problem := check_key(own_key):
        asked.refuse(f"a batch is stored under its key plus {batch_key('')!r}, and {problem}")
    if key in inputs or own_key in inputs:
        asked.refuse(f"key: {key!r} and {own_key!r} belong to the batch, so no child can have them")
    name, then_input = _encode_then(asked, then, given)
    keys, payloads = _encode_inputs(asked, child, inputs)
    batch = Batch.model_construct(
        flow=child.name, keys=keys, inputs=payloads, then=name, key=key, then_input=then_input
    )
    return StartStep(own_key, BATCH_FLOW, batch.encode(), earlier_starts=asked.count_start(own_key))


def _encode_then(asked: Asked, then: Definition | str | None, given: Any) -> tuple[str, bytes]:
    if then is None:
        if given is not None:
            asked.refuse("`input` is the input of `then`, which is missing")
        return "", b""
    report = asked.newest(then)
    if not issubclass(report.input, BatchResult):
        asked.refuse(
            f"`then` gets the batch's counts, so the input of {report.name!r} must derive from "
            f"BatchResult: write `class {report.input.__name__}(BatchResult)`"
        )
    return report.name, _encoded(asked, report, {} if given is None else given, "input")


def _encode_inputs(
    asked: Asked, child: Definition, inputs: Mapping[str, Any]
) -> tuple[list[str], list[bytes]]:
    keys: list[str] = []
    payloads: list[bytes] = []
    size = 0
    for key, given in inputs.items():
        if len(keys) % _INPUTS_PER_TIME_LIMIT == _INPUTS_PER_TIME_LIMIT - 1:
            asked.limit.renew()
        keys.append(asked.other_key(key))
        payloads.append(_encoded(asked, child, given, f"inputs[{key!r}]"))
        size += len(key) + len(payloads[-1])
        if size > REQUEST_BYTES_MAX:
            asked.refuse(
                f"the first {len(keys)} of {len(inputs)} keys and inputs already exceed the limit "
                f"of {REQUEST_BYTES_MAX} bytes: pass ids instead of large values"
            )
    return keys, payloads


def _encoded(asked: Asked, flow: Definition, given: Any, name: str) -> bytes:
    try:
        return flow.encode_input(flow.adapt_input(given))
    except DefiniteError as error:
        problem = f"{name}: {error.message}"
    # Refuse outside of the handler, so that the traceback has only the caller's error.
    return asked.refuse(problem)
