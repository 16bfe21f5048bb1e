"""Each constructor of `Parked` gives its own kind, which survives the log."""

import msgspec

from raytx.wire.records import Deferral, Parked, ParkedKind, encode


def test_every_kind_is_read_back_from_the_stored_fields():
    records = [
        Parked.park("t", "", 1, code="E_FLOW_FAILED", message="a typo"),
        Parked.park("t", "", 1, code="E_SUSPECT", message="tried alone"),
        Parked.run_again("t", 1),
        Parked.unpark("t", "pay", 1),
        Parked.wait("t", "pay", 1, reason="in review", service="cards"),
        Parked.end_wait("t", "pay", 1),
        Parked.defer("t", 1, Deferral("mail", "post.mail", until_ms=2, done=[]), "down", "post"),
    ]
    read = [msgspec.msgpack.decode(encode(one), type=Parked) for one in records]
    assert [one.kind for one in read] == list(ParkedKind)
    assert [one.event for one in read[2:]] == [
        "parked",
        "unparked",
        "waiting",
        "wait over",
        "deferred",
    ]
