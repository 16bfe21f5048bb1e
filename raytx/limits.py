"""Limits on untrusted data: callers' inputs and services' replies."""

import re
from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.errors import PydanticUserError

# The maximum nesting of lists and maps in an input or result.
NESTING_MAX = 64
# The maximum number of steps in a saga.
STEPS_MAX = 128
# Limits on a flow's steps, its waits, and the total size of its encoded results and events.
FLOW_STEPS_MAX = 1_024
FLOW_WAITS_MAX = 1_024
FLOW_BYTES_MAX = 16 * 1024 * 1024
# Limits on an event's encoded body, and on the item that distinguishes events with one name.
EVENT_BYTES_MAX = 64 * 1024
ITEM_CHARS_MAX = 256
# The maximum duration of one wait of a flow, and of the delay of a started transaction.
FLOW_WAIT_DAYS_MAX = 400
FLOW_WAIT_MS_MAX = FLOW_WAIT_DAYS_MAX * 24 * 3_600_000
# Limits on the number of keys that one locking step may lock, and on the size of its lock row.
LOCK_KEYS_MAX = 10_000
LOCK_ROW_BYTES_MAX = 4 * 1024 * 1024
# The maximum number of keys in one call of `Turns.take`.
TURN_KEYS_MAX = 1_000
# How many keys of aborted children a `BatchResult` lists.
ABORTED_KEYS_MAX = 1_000
# The limit on what one flow holds at one service, which reads the whole hold for each part.
HOLD_BYTES_MAX = 64 * 1024 * 1024
# The services store a transaction's votes if they are too large to travel with its decision.
CARRIED_BYTES_MAX = 1024 * 1024
# How long an undecided transaction may hold locks.
LOCK_MS_MAX = 60_000
# The maximum size of one step's encoded result.
RESULT_BYTES_MAX = 4 * 1024 * 1024
# The maximum size of one step's encoded request, which may hold the input and several results.
REQUEST_BYTES_MAX = 16 * 1024 * 1024
# The maximum length of a refusal's code.
CODE_CHARS_MAX = 64
# The maximum length of a refusal's message, or of an error raised by a service's code.
MESSAGE_CHARS_MAX = 1_000
BUSINESS_KEY_CHARS_MAX = 256
# How many characters of an invalid value an error message quotes.
ECHO_CHARS_MAX = 80
# How many warnings about the app's code one process logs, and keeps for the status.
WARNINGS_MAX = 20

# Matches C0 and C1 controls, line and paragraph separators, and text direction controls. It also
# matches lone surrogates, because no message or database accepts them.
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_SHOWN_AS_IS = "\n\t"


def has_control_characters(text: str) -> bool:
    """Whether a text has characters that a terminal acts on, or that can hide other text."""
    return not text.isprintable() and _CONTROL.search(text) is not None


def is_encodable(text: str) -> bool:
    """Whether a text can be encoded as UTF-8: it has no lone surrogates.

    Python produces lone surrogates when it decodes bytes that are not valid UTF-8.
    """
    return not any("\ud800" <= character <= "\udfff" for character in text)


def escape_control_characters(text: str) -> str:
    """Escape control characters, except new lines and tabs, for a log or a terminal."""
    if type(text) is not str:
        # A message could not encode a subclass of `str`, or a lazily translated text.
        text = str.__str__(text if isinstance(text, str) else str(text))
    if text.isprintable():
        return text
    return _CONTROL.sub(
        lambda found: found[0] if found[0] in _SHOWN_AS_IS else ascii(found[0])[1:-1], text
    )


def clipped(text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Truncate a text, ending it with a note of its original length."""
    if len(text) <= chars_max:
        return text
    note = f"... ({len(text)} characters)"
    return text[: max(chars_max - len(note), 0)] + note


def is_deeper(value: Any, levels: int = NESTING_MAX) -> bool:
    level = [value]
    for _ in range(levels + 1):
        level = [
            item
            for container in level
            if isinstance(container, (dict, list, tuple))
            for item in (container.values() if isinstance(container, dict) else container)
        ]
        if not level:
            return False
    return True


def is_open_ended(model: type[BaseModel]) -> bool:
    """Whether a model allows data that is nested to any depth.

    A model allows such data if it contains `Any`, an untyped map or list, or a reference to itself.
    """
    try:
        schema = model.model_json_schema()
    except PydanticUserError, RecursionError:
        # The model has a type without a JSON schema, so assume that it is unbounded.
        return True
    return not _is_bounded(schema, schema.get("$defs", {}), {})


def _is_bounded(node: Any, definitions: Mapping[str, Any], known: dict[str, bool]) -> bool:
    if not isinstance(node, dict):
        return False
    if "$ref" in node:
        name = node["$ref"].rpartition("/")[2]
        # Each model is examined once. A model that is reached again during its own check is
        # recursive.
        if name not in known:
            known[name] = False
            known[name] = _is_bounded(definitions.get(name), definitions, known)
        return known[name]
    alternatives = [
        alternative for word in ("anyOf", "oneOf", "allOf") for alternative in node.get(word, ())
    ]
    if alternatives:
        return all(_is_bounded(alternative, definitions, known) for alternative in alternatives)
    if node.get("type") == "object":
        # A map without a schema for its values accepts any value.
        others = node.get("additionalProperties", "properties" not in node)
        parts = [*node.get("properties", {}).values(), *([] if others is False else [others])]
        return all(_is_bounded(part, definitions, known) for part in parts)
    if node.get("type") == "array":
        parts = [*node.get("prefixItems", ()), *([node["items"]] if "items" in node else ())]
        return bool(parts) and all(_is_bounded(part, definitions, known) for part in parts)
    return "type" in node or "enum" in node or "const" in node
