"""Converts a stored value to JSON with a model that may have changed since it was stored."""

from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from pydantic import BaseModel

from raytx.values.added_fields import key_in, records_with
from raytx.values.codec import codec_of
from raytx.values.json_documents import json_form, redacted_form
from raytx.values.plain import decode_plain, encode_in_order
from raytx.values.redaction import redact_declared
from raytx.values.schemas import is_plain_in_json


class StoredJson(NamedTuple):
    """A value's JSON and the model that wrote it; `is_whole` unless parts were left as stored."""

    form: Any
    model: type[BaseModel] | None
    is_whole: bool


def stored_json(
    models: Iterable[type[BaseModel] | None], payload: bytes, *, redacted: bool
) -> StoredJson:
    """Convert a payload with the first model that reads it unchanged; None reads anything.

    The JSON has exactly the stored fields. Those that no model reads are left as plain data.
    """
    partial = None
    for model in models:
        if model is None or is_plain_in_json(model):
            return partial or StoredJson(_plain(payload, redacted=redacted), model, is_whole=True)
        # The app's validators and serializers may raise anything.
        with suppress(Exception):
            found = _with_model(model, payload, redacted=redacted)
            if found and found.is_whole:
                return found
            partial = partial or found
    return partial or StoredJson(_plain(payload, redacted=redacted), None, is_whole=False)


def _plain(payload: bytes, *, redacted: bool) -> Any:
    return redact_declared(decode_plain(payload)) if redacted else decode_plain(payload)


def _with_model(model: type[BaseModel], payload: bytes, *, redacted: bool) -> StoredJson | None:
    codec = codec_of(model)
    value = codec.decode(payload)
    partial = None
    for dumps in (False, True):
        form = redacted_form(value) if redacted else json_form(value, base64=True)
        stored = decode_plain(payload)
        today = decode_plain(encode_in_order(codec.dump(value) if dumps else value))
        if stored == today:
            return StoredJson(form, model, is_whole=True)
        is_whole = _align(value, form, stored, today, redacted=redacted)
        if _unordered(stored) == _unordered(today):
            if is_whole:
                return StoredJson(form, model, is_whole)
            partial = partial or StoredJson(form, model, is_whole)
    return partial


def _align(value: Any, form: Any, stored: Any, today: Any, *, redacted: bool) -> bool:
    """Give `form` and `today` the fields of `stored`; return whether the model had all of them."""
    is_whole = True
    for record, (written, old, new) in [*records_with(value, form, stored, today)]:
        if old is None or new is None:
            continue
        for key in new.keys() - old.keys():
            del new[key]
            if written is not None:
                written.pop(key_in(written, record, key), None)
        unknown = {key: part for key, part in old.items() if key not in new}
        if unknown and written is not None and written.keys().isdisjoint(unknown):
            new.update(unknown)
            written.update(redact_declared(unknown) if redacted else unknown)
            is_whole = False
    return is_whole


def _unordered(plain: Any) -> Any:
    """Sort all lists, because a list that comes from a set may differ in order on every read."""
    if isinstance(plain, dict):
        return {key: _unordered(plain[key]) for key in sorted(plain, key=repr)}
    return sorted(map(_unordered, plain), key=repr) if isinstance(plain, list) else plain
