"""A query's answer of any model type reaches an HTTP client in the JSON form of its model."""

import json

import pytest

from raytx.client.json_forms import json_value
from raytx.serve.documents import encode
from raytx.values.json_documents import json_form
from raytx.values.plain import decode_plain, encode_in_order
from raytx.values.schemas import is_plain_in_json
from unit.values.generated_values import SEEDS, Nothing, Trip, example


def answer_as_json(model, value):
    desk = Trip(model, value)._desk(result=model)
    return json_value([model], desk.bound_queries["look"].ask({}, Nothing())[1])


@pytest.mark.parametrize("seed", SEEDS)
def test_an_answer_has_the_json_form_of_its_model(seed):
    grammar, model, value = example(seed)
    try:
        expected = json_form(value, base64=True)
    except ValueError:
        # This happens, for example, with binary content in an untyped field.
        expected = None
    # pydantic's JSON omits the fields that a subclass adds, whereas plain data includes them.
    has_more = "subclass" in grammar.used and is_plain_in_json(model)
    if expected is None or has_more or "growing" in grammar.used:
        expected = [expected, decode_plain(encode_in_order(value))]
    else:
        expected = [expected]
    assert json.loads(encode(answer_as_json(model, value))) in json.loads(encode(expected))
