"""Keys, events and requests stored by commit 2762885 are recognised when they are resent."""

import json
from typing import Any

import pytest
from pydantic import BaseModel

from raytx import Event, Service, State
from raytx.orchestrator.core.flows import signals
from raytx.definitions import asked
from raytx.values.codec import codec_of, encode_data, encode_request
from raytx.values.plain import encode_plain
from raytx.wire.ids import fingerprint_of
from raytx.wire.messages import Status, SubmitRequest
from release.values_2762885 import STORED, VALUES, Charge, Entry, Note, Refund, Taxed, flow_of
from unit.orchestrator.core.flows.flow_bench import FlowBench, Number, approval

THEN = {
    name: {form: bytes.fromhex(text) for form, text in forms.items()}
    for name, forms in json.loads(STORED.read_text()).items()
}


def having(form: str) -> list[str]:
    return [name for name in THEN if form in THEN[name]]


def submit(bench: FlowBench, payload: bytes, key: str = "k") -> int:
    caller = bench._caller()
    bench.run(
        bench.core.submit(
            [(caller, SubmitRequest(caller.number, key, "order", payload, 0))], bench.now_ms
        )
    )
    return caller.number


@pytest.mark.parametrize("name", THEN)
def test_a_resent_prepare_matches_its_stored_fingerprint(name: str) -> None:
    value = VALUES[name]
    for payload in (encode_request(value, [codec_of(type(value))]), encode_data(value)):
        assert fingerprint_of("take", payload) == THEN[name]["request_fingerprint"]


@pytest.mark.parametrize("name", having("input"))
def test_a_key_that_is_submitted_again_gets_its_outcome(name: str) -> None:
    bench = FlowBench(flow_of(type(VALUES[name])))
    submit(bench, THEN[name]["input"])
    assert bench.stored().begun.fingerprint == THEN[name]["input_fingerprint"]
    bench.restart()
    assert bench.said(submit(bench, bench.flow.encode_input(VALUES[name]))) == ("COMMITTED", "")


@pytest.mark.parametrize(("first", "second"), [(Charge, Refund), (Refund, Charge)])
def test_resubmitting_a_key_with_another_member_of_a_union_is_a_conflict(first: Any, second: Any) -> None:
    bench = FlowBench(flow_of(Entry))
    answers = [
        bench.said(submit(bench, bench.flow.encode_input(Entry(what=one(amount=5)))))
        for one in (first, second, first)
    ]
    assert answers == [("COMMITTED", ""), ("REJECTED", "E_KEY_CONFLICT"), ("COMMITTED", "")]


@pytest.mark.parametrize("name", having("event"))
def test_an_event_that_is_sent_again_is_accepted(
    name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def run(tx: Any, _: Any) -> None:
        await tx.wait(event)
        await tx.wait(event, item="never")

    event = Event("sent", type(VALUES[name]))
    bench = FlowBench(flow_of(Number, run, events=[event]))
    bench.submit()
    with monkeypatch.context() as patch:
        patch.setattr(signals, "encode_again", lambda _, payload: payload)
        bench.signal(event="sent", body=THEN[name]["event"])
    bench.wait(1)
    assert (len(bench.stored().flow.wakes), bench.marks()) == (1, [])
    for body in (event.encode(VALUES[name]), encode_data(VALUES[name])):
        assert bench.said(bench.signal(event="sent", body=body)) == ("ACCEPTED", "")


# That release sent the first value even though it changes, and sent the set in its process's
# iteration order.
@pytest.mark.parametrize(
    "value", [Taxed(price=100), Note(details={"tags": set("abcdefghijklmnop")}), *VALUES.values()]
)
def test_a_flow_replays_the_requests_that_it_logged(
    value: BaseModel, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Desk(Service):
        name = "desk"

        def prepare_take(self, state: State, request: type(value)) -> Number: ...
        def commit_take(self, state: State, request: type(value), result: Number) -> None: ...
        def rollback_take(self, state: State, request: type(value), result: Number) -> None: ...

    async def run(tx: Any, _: Any) -> None:
        await tx.step("desk.take", value)
        await tx.wait(approval)

    bench = FlowBench(flow_of(Number, run, services=[Desk()], events=[approval]))
    bench.silent.add("take")
    with monkeypatch.context() as patch:
        patch.setattr(asked, "encode_request", lambda request, _: encode_plain(request))
        bench.submit()
        bench.reply(bench.sent[-1], Status.YES, result=encode_plain(Number()))
    bench.restart()
    bench.signal()
    bench.wait(1)
    assert (bench.stored().decided.decision.name, bench.marks()) == ("COMMIT", [])


@pytest.mark.parametrize("name", THEN)
def test_values_convert_to_the_same_plain_data_as_in_the_old_release(name: str) -> None:
    assert encode_plain(VALUES[name]) == THEN[name]["request"]
