"""Clients and actors of this release and of earlier ones can read each other's messages."""

import msgspec
import pytest
from msgspec.msgpack import decode, encode

from raytx.orchestrator.wire.log_messages import TakeReply
from raytx.orchestrator.wire.messages import Command, Kind, SubmitRequest, Wire
from raytx.orchestrator.wire.records import Begun, StoredTransaction, TransactionState

# Commands are arrays, and this field was their last one in 0.6.0.
LAST_FIELD = "backlog"
PLACE = 26
EarlierCommand = msgspec.defstruct(
    "EarlierCommand",
    [(field.name, field.type) for field in msgspec.structs.fields(Command)[: PLACE + 1]],
    bases=(Wire,),
)


def test_an_earlier_service_ignores_the_heir_and_an_earlier_shard_names_none():
    command = Command(
        "victim",
        "debit",
        Kind.ROLLBACK,
        attempt=0,
        epoch=1,
        operation="",
        held=7,
        backlog="b",
        heir="other",
    )
    (earlier,) = decode(encode([command]), type=list[EarlierCommand])
    assert EarlierCommand.__struct_fields__[-1] == LAST_FIELD
    assert decode(encode(earlier), type=Command) == msgspec.structs.replace(command, heir="")


BEGUN = Begun("t", "k", b"", "s", 1, b"", began_ms=1, deadline_ms=2, duration_ms=1)
SUBMIT = SubmitRequest(1, "k", "s", input=b"", duration_ms=0)
TAKEN = TakeReply(1, epochs=[], open=[], watermark_ms=0, restarts=0, exempt=[])
STORED = StoredTransaction(BEGUN, TransactionState.PREPARING)


@pytest.mark.parametrize(
    ("plain", "count", "last_field", "added"),
    [
        (SUBMIT, 10, "terms", {"age_ms": 5, "first_sent_ms": 7}),
        (TAKEN, 16, "loss_epoch", {"last_lost_commit_ms": 7}),
        (STORED, 18, "loss_ms", {"may_lack_event": True}),
    ],
)
def test_release_0_9_ignores_what_is_said_about_lost_requests(plain, count, last_field, added):
    known = msgspec.structs.fields(plain)[:count]
    earlier_type = msgspec.defstruct("Earlier", [(f.name, f.type) for f in known], bases=(Wire,))
    message = msgspec.structs.replace(plain, **added)
    (earlier,) = decode(encode([message]), type=list[earlier_type])
    assert known[-1].name == last_field
    assert decode(encode(earlier), type=type(plain)) == plain
