from typing import NamedTuple

import pytest
from pydantic import ValidationError, create_model

from raytx.values.codec import codec_of, encode_request

DATA = {"routes": [["ann", "bob"]]}
WRITERS = {
    "model": lambda codec: codec.encode(codec.model(**DATA))[0],
    "input": lambda codec: codec.encode_validated(codec.model(**DATA), DATA),
    "lists": lambda codec: encode_request(DATA, [codec]),
    "tuples in a dict": lambda codec: encode_request(dict(codec.model(**DATA)), [codec]),
}


def release(fields, name="Route"):
    route = NamedTuple(name, [(field, str) for field in fields.split()])
    route._field_defaults = {route._fields[-1]: ""}
    route.__new__.__defaults__ = ("",)
    return codec_of(create_model("Payments", routes=list[route]))


@pytest.mark.parametrize("write", WRITERS.values(), ids=list(WRITERS))
def test_a_value_is_never_read_into_other_fields(write):
    payload = write(release("payer payee"))
    for moved in release("payee payer"), release("payer fee payee"), release("payee payer", "Way"):
        with pytest.raises(ValidationError, match=r"Route had the fields \(payer, payee\)"):
            moved.decode(payload)
    for kept in release("payer payee fee"), release("sender payee"), release("payer payee", "Way"):
        assert kept.decode(payload).routes[0].payee == "bob"
