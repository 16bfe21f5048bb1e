"""Text and numbers of any class work in every argument, and a bad value fails only its request."""

from enum import Enum

import numpy as np
import pytest

from polling import WAIT_S
from raytx import Operator, QueryHandle, RaytxError, TransactionQuery
from system.client import club


class Text(str):
    __slots__ = ()


def member_of_enum(text):
    return Enum("Words", {"WORD": text}, type=str).WORD


@pytest.mark.parametrize("text", [np.str_, Text, member_of_enum])
def test_subclasses_and_numpy_numbers_count_as_what_they_are(host, text):
    long = np.int64(60_000)
    data = {"name": text("ann"), "number": np.int32(7)}
    handle = host.submit(text("pay"), data, key=text("fee"), deadline_ms=long, wait_ms=long)
    transaction = text(handle.waiting().answer(long).transaction)
    operator = Operator(host)
    query = TransactionQuery(key=text("fee"), limit=np.int64(5), since_ms=long)
    assert [found.key for found in host.transactions(query).answer()] == ["fee"]
    details = {"item": text("a"), "sender": text("bank"), "timeout_s": long, "wait_ms": long}
    host.signal(text("paid"), data, transaction=transaction, **details).answer()
    assert host.lookup(key=text("fee")).outcome(np.float32(60)).value["name"] == "ann"
    assert host.cancel(transaction=transaction).outcome(WAIT_S).committed
    echo = text("desk"), text("echo"), data
    assert host.query(*echo, timeout_s=long).answer()["number"] == 7
    assert host.snapshot({text("a"): echo}, timeout_s=long).answer()["a"]["name"] == "ann"
    author = {"who": text("ann"), "reason": text("a test")}
    assert operator.cancel([transaction], **author)[0].code == "E_TOO_LATE"
    assert operator.pause(flow=text("pay"), **author)


def test_the_answer_of_a_query_takes_a_time_limit(host):
    assert host.query("desk", "echo", {"number": 7}).answer(timeout_s=WAIT_S)["number"] == 7
    with pytest.raises(RaytxError, match="E_PENDING"):
        QueryHandle().answer(timeout_s=0)


def test_nested_arrays_are_converted(host):
    rows = np.array([{"sizes": np.arange(2)}], dtype=object)
    assert host.submit("join", {"more": rows}).outcome(WAIT_S).value["more"] == [{"sizes": [0, 1]}]


def test_a_bad_value_fails_only_its_request(host, monkeypatch):
    waiting = host.submit("pay", {}, key="fee")
    transaction = waiting.accepted().answer(WAIT_S)
    monkeypatch.setattr(host, "_find", lambda _: 1 / 0)
    for request in (
        lambda: host.act("cancel it", transaction, who="ann", reason="").outcome(),
        lambda: host.act(object(), transaction, who="ann", reason="").outcome(),
        lambda: host.signal("paid", {}, key="fee", item="\ud800").answer(),
        lambda: host.submit("join", {}, key=np.int64(7)).outcome(),
        lambda: host.submit("join", {"more": object()}).outcome(),
        lambda: host.submit("join", {}, deadline_ms=np.arange(2)).outcome(),
        lambda: host.transactions().answer(),
    ):
        with pytest.raises(RaytxError):
            request()
    host.signal(club.paid, {}, key="fee").answer(WAIT_S)
    assert waiting.outcome(WAIT_S).committed
