"""Messages are arrays, so a rolling upgrade needs every field to keep its position."""

import msgspec
import pytest

from raytx.wire.log_messages import TakeReply
from raytx.wire.messages import ClientBundle, OutcomeMessage, SubmitRequest
from raytx.wire.records import StoredTransaction

# The number of each message's fields in release 0.11.0, and the last of them.
RELEASED = [
    (ClientBundle, 8, "knows_waiting"),
    (OutcomeMessage, 21, "reason_code"),
    (StoredTransaction, 19, "may_lack_event"),
    (SubmitRequest, 12, "first_sent_ms"),
    (TakeReply, 16, "loss_epoch"),
]


@pytest.mark.parametrize(("message", "count", "last"), RELEASED)
def test_a_new_field_comes_last_and_has_a_default(message, count, last):
    fields = msgspec.structs.fields(message)
    assert fields[count - 1].name == last
    assert [field.name for field in fields[count:] if field.required] == []
