"""A prepare without an answer is undone, however late it arrives, and is never made twice."""

import re
import signal

import pytest

from integration.failures.hotel_desk import APP, let_arrive, run, start, still_open
from integration.hotel_app import Stay
from integration.set_ups import ON_RAY_AT_NIGHT, SET_UPS, deployed
from polling import WAIT_S, until
from signals import send_signal

pytestmark = pytest.mark.gate_on_postgres

KINDS = ["prepare", "commit", "perform"]
LATE_WAYS = ["thread", "anyio", "sdk_thread", "subprocess"]


@pytest.mark.parametrize("set_up", SET_UPS[:2])
def test_both_forms_of_rollback_leave_no_room(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        late = [start(client, "by_reference", tmp_path, way) for way in LATE_WAYS]
        late.append(start(client, "sleeping", tmp_path, "anyio"))
        unsent = start(client, "by_reference", tmp_path, "refused_connection")
        troubles = "lost", "sold_out", "refused_connection", "thread"
        by_id = {trouble: start(client, "by_id", tmp_path, trouble) for trouble in troubles}
        keyless = start(client, "without_keys", tmp_path, "lost")

        # Only a rollback by id awaits a thread. The other orders end, and give up their turns.
        until(lambda: still_open(client), ["by_id/thread", "sleeping/anyio", "without_keys/lost"])
        assert len(by_id["thread"].calls("prepare")) == 1
        until(lambda: len(late[-1].calls("rollback")) >= 2)
        for books in *late, by_id["thread"]:
            let_arrive(books)
        if set_up == "on Ray":
            statuses = client.deployment.statuses()
            (pid,) = [one["pid"] for one in statuses if one["role"] == "by_reference"]
            send_signal(pid, signal.SIGKILL)

        command = advice(client, "without_keys/lost", "has taken effect")
        assert (len(keyless.calls("prepare")), keyless.calls("rollback")) == (1, [])
        run(client, command)
        until(lambda: still_open(client), ["sleeping/anyio"])
        assert run(client, "raytx audit").exit_code == 0
        until(lambda: [room for books in (*late, *by_id.values()) for room in books.rooms()], [])

    for books in late:
        # A late rollback has the reference and the reason of the first.
        assert len(set(books.calls("rollback"))) == 1
    assert len(unsent.calls("rollback")) == 2
    counts = {
        trouble: (len(books.calls("prepare")), len(books.calls("rollback")))
        for trouble, books in by_id.items()
    }
    expected = {"lost": (2, 2), "thread": (2, 2), "sold_out": (2, 0), "refused_connection": (1, 0)}
    assert counts == expected
    for kind in "prepare", "rollback":
        assert len(set(by_id["lost"].calls(kind))) == 1


@pytest.mark.parametrize("set_up", ON_RAY_AT_NIGHT)
def test_a_rollback_that_goes_by_its_request_spares_a_later_order(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        books = start(client, "by_request", tmp_path, "lost")
        until(lambda: still_open(client), [])
        room = books.hold("later")
        # This order's late rollback is due after any of the first order.
        control = start(client, "by_reference", tmp_path, "lost")
        until(lambda: len(control.calls("rollback")) > 2)
    assert (len(books.calls("rollback")), books.rooms()) == (2, [room])


@pytest.mark.parametrize("set_up", SET_UPS)
def test_no_call_is_repeated_once_its_key_is_forgotten(set_up, request, tmp_path):
    with deployed(APP, set_up, request) as client:
        kinds = {kind: start(client, "forgetful", tmp_path, kind) for kind in KINDS}
        for kind, books in kinds.items():
            command = advice(client, f"forgetful/{kind}", "has not")
            sent = len(books.calls(kind))
            books.switch_on("recovered")
            run(client, "raytx retry --parked --yes")
            assert len(books.calls(kind)) == sent
            run(client, command)
            until(lambda kind=kind: f"forgetful/{kind}" not in still_open(client))
            assert len(books.calls(kind)) == sent + 1

        stay = Stay(folder=str(tmp_path), trouble="blocking")
        message = client.submit("by_reference", stay).outcome(WAIT_S).message
        assert "hotel_app.py, line" in message
        assert "plain `def`" in message


def advice(client, key, answer):
    """Return the command that `raytx show` names for a step whose key is forgotten."""
    pattern = re.compile(f"{answer}: .*?`(raytx .*?) --data", re.DOTALL)
    return until(lambda: pattern.search(run(client, f"raytx show {key}").output))[1]
