"""Limits for data from outside: the inputs of callers and the answers of services."""

import re
from collections.abc import Mapping
from typing import Any

from pydantic import BaseModel
from pydantic.errors import PydanticUserError

# Levels of lists and maps in an input or a result
NESTING_MAX = 64
# Steps of a saga
STEPS_MAX = 128
# Of a flow: its steps, its waits, and its encoded results and events together
FLOW_STEPS_MAX = 1_024
FLOW_WAITS_MAX = 1_024
FLOW_BYTES_MAX = 16 * 1024 * 1024
# Encoded body of an event, and the item that tells events of one name apart
EVENT_BYTES_MAX = 64 * 1024
ITEM_CHARS_MAX = 256
# One wait of a flow
FLOW_WAIT_MS_MAX = 90 * 24 * 3_600_000
# The keys that one locking step may lock, and the size of its lock row
LOCK_KEYS_MAX = 10_000
LOCK_ROW_BYTES_MAX = 4 * 1024 * 1024
# How long an undecided transaction may hold locks
LOCK_MS_MAX = 60_000
# Encoded result of one step
RESULT_BYTES_MAX = 4 * 1024 * 1024
# Encoded request of one step: it may contain the input and several results
REQUEST_BYTES_MAX = 16 * 1024 * 1024
# The code of a refusal
CODE_CHARS_MAX = 64
# The message of a refusal, or of an error that a service's code raised
MESSAGE_CHARS_MAX = 1_000
BUSINESS_KEY_CHARS_MAX = 256
# How much of a wrong value its refusal repeats
ECHO_CHARS_MAX = 80

# C0 and C1, line and paragraph separators, those that change the direction of text, and lone
# surrogates, which no message or database takes
_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u2028\u2029\u202a-\u202e\u2066-\u2069\ud800-\udfff]")
_SHOWN_AS_IS = "\n\t"


def has_control_characters(text: str) -> bool:
    """Whether a text has characters that a terminal acts on, or that can hide other text."""
    return not text.isprintable() and _CONTROL.search(text) is not None


def is_encodable(text: str) -> bool:
    """Whether a text can be encoded as UTF-8: it has no lone surrogates.

    Python puts those into a text that it decodes from bytes that are not UTF-8.
    """
    return not any("\ud800" <= character <= "\udfff" for character in text)


def escape_control_characters(text: str) -> str:
    """Escape control characters, except new lines and tabs, for a log or a terminal."""
    if text.isprintable():
        return text
    return _CONTROL.sub(
        lambda found: found[0] if found[0] in _SHOWN_AS_IS else ascii(found[0])[1:-1], text
    )


def clipped(text: str, chars_max: int = MESSAGE_CHARS_MAX) -> str:
    """Cut a text to a length; the end then gives the whole length."""
    if len(text) <= chars_max:
        return text
    note = f"... ({len(text)} characters)"
    return text[: max(chars_max - len(note), 0)] + note


def is_deeper(value: Any, levels: int = NESTING_MAX) -> bool:
    level = [value]
    for _ in range(levels + 1):
        level = [
            item
            for one in level
            if isinstance(one, (dict, list, tuple))
            for item in (one.values() if isinstance(one, dict) else one)
        ]
        if not level:
            return False
    return True


def is_open_ended(model: type[BaseModel]) -> bool:
    """Whether a model allows data that is nested to any depth.

    That is so if it contains `Any`, an untyped map or list, or itself.
    """
    try:
        schema = model.model_json_schema()
    except (PydanticUserError, RecursionError):
        # It has a type without a JSON schema, so it may
        return True
    return not _is_bounded(schema, schema.get("$defs", {}), {})


def _is_bounded(node: Any, definitions: Mapping[str, Any], known: dict[str, bool]) -> bool:
    if not isinstance(node, dict):
        return False
    if "$ref" in node:
        name = node["$ref"].rpartition("/")[2]
        # Each model is examined once; one that is met again meanwhile contains itself
        if name not in known:
            known[name] = False
            known[name] = _is_bounded(definitions.get(name), definitions, known)
        return known[name]
    alternatives = [one for word in ("anyOf", "oneOf", "allOf") for one in node.get(word, ())]
    if alternatives:
        return all(_is_bounded(one, definitions, known) for one in alternatives)
    if node.get("type") == "object":
        # A map without a schema for its values takes any
        others = node.get("additionalProperties", "properties" not in node)
        parts = [*node.get("properties", {}).values(), *([] if others is False else [others])]
        return all(_is_bounded(one, definitions, known) for one in parts)
    if node.get("type") == "array":
        parts = [*node.get("prefixItems", ()), *([node["items"]] if "items" in node else ())]
        return bool(parts) and all(_is_bounded(one, definitions, known) for one in parts)
    return "type" in node or "enum" in node or "const" in node
