"""The tables of `docs/reference/rules.md` hold in a subflow, but for the page's exceptions."""

import pytest

from rules_page import kind_and_options, table
from simulation.box_office import (
    ABORT,
    BUG,
    CALL_IN_OUTAGE,
    CHECK_CARD,
    DECLINED_CALL,
    INSERT,
    KINDS,
    PAY,
    POLLED_CALL,
    RAISING_CALL,
    SHIP,
    box_office,
    sleep_s,
    take_seat,
    with_timeout,
)
from simulation.short_forms import combinations

ASLEEP = [take_seat("A"), sleep_s(900_000)]
PARKED = [take_seat("A"), sleep_s(1), RAISING_CALL]
RUNNING = [take_seat("A"), sleep_s(1), POLLED_CALL]
# For each row: the order's actions, a rival's actions, and a fault of the courier.
CAUSES = {
    "refusal": ([DECLINED_CALL], [], ""),
    "abort": ([ABORT], [], ""),
    "step_timeout": ([with_timeout(SHIP)], [], "never"),
    "step_timeout_in_outage": ([with_timeout(CALL_IN_OUTAGE)], [], ""),
    "step_timeout_after_bug": ([with_timeout(RAISING_CALL)], [], ""),
    "flow_raises": ([BUG], [], ""),
    "handler_raises": ([RAISING_CALL], [], ""),
    "silence": ([SHIP], [], "never"),
    "silence_with_locks": ([take_seat("A"), CHECK_CARD, SHIP], [], "never"),
    "not_yet": ([POLLED_CALL], [], ""),
    "not_yet_with_deadline": ([POLLED_CALL], [], ""),
    "rate_limit": ([SHIP], [SHIP], "paused"),
    "sleeping_holder": ([take_seat("A")], ASLEEP, ""),
    "parked_holder": ([take_seat("A")], PARKED, ""),
    "running_holder": ([take_seat("A")], RUNNING, ""),
}
EXCEPTIONS = {
    ("silence_with_locks", "woken"): "parked",
    ("silence_with_locks", "late"): "parked",
    ("sleeping_holder", "late"): "waits",
    ("sleeping_holder", "started"): "waits",
    ("parked_holder", "late"): "waits",
}
# The page's columns, and the one that applies to each kind of order.
HEADINGS = ("Foreground", "Resumed", "Background")
COLUMNS = {
    "submitted": "Foreground",
    "woken": "Resumed",
    "late": "Resumed",
    "started": "Background",
}
# The two limits on the calls of one step: the first call, plus ten or four replacements.
USUAL_CALLS_MAX = 11
LOWER_CALLS_MAX = 5
# The page says "aborts" where the code is the app's own.
PAGE_WORDS = {"DECLINED": "aborts", "NO": "aborts"}


def head_start_s(rival):
    """A rival that is to be parked must first use up its retries."""
    return 12 if rival == PARKED else 1.5


def has_aborted(state):
    """The state of an aborted order is its code, in capitals."""
    return state.isupper()


def directly_and_in_a_subflow(run):
    return run(in_subflow=False), run(in_subflow=True)


@pytest.mark.parametrize(
    ("cause", "kind"), sorted({*combinations([*table("causes")], KINDS), *EXCEPTIONS})
)
def test_when_an_order_aborts(cause, kind):
    cells = table("causes")[cause]
    actions, rival, fault = CAUSES[cause]
    # Locks last for up to 60 s.
    watch_s = 65 if "locks" in cause else 45

    def run(in_subflow):
        with box_office(parent={"deadline_ms": 30_000} if "deadline" in cause else {}) as office:
            if fault:
                office.disturb_courier(fault)
            if rival:
                office.rival(rival, then_s=head_start_s(rival))
            office.order([PAY, *actions], kind, in_subflow=in_subflow)
            state, taken_s = office.watch(watch_s)
            return state, taken_s, office.keys()

    (direct, direct_s, direct_keys), (inside, inside_s, keys) = directly_and_in_a_subflow(run)
    assert PAGE_WORDS.get(direct, direct) in cells[HEADINGS.index(COLUMNS[kind])]
    assert inside == EXCEPTIONS.get((cause, kind), direct)
    assert keys == direct_keys
    if has_aborted(direct) and inside == direct:
        assert abs(inside_s - direct_s) <= 2


@pytest.mark.parametrize("order", [order for order in table("locks") if "client" not in order])
def test_how_long_locks_last(order):
    kind, options = kind_and_options(order)
    locked_at_most, _ = table("locks")[order]

    def run(in_subflow):
        with box_office(parent=options) as office:
            office.disturb_courier("never")
            office.order([take_seat("A"), CHECK_CARD, SHIP], kind, in_subflow=in_subflow)
            key = office.child() if in_subflow else "order"
            began_ms = office.now_ms
            while office.state(key) == "waits":
                office.run_for(500)
            return f"{round((office.now_ms - began_ms) / 1_000)} s"

    assert set(directly_and_in_a_subflow(run)) == {locked_at_most}


@pytest.mark.parametrize(("kind", "holder"), combinations(KINDS, [ASLEEP, PARKED, RUNNING]))
def test_when_a_fallback_is_offered(holder, kind):
    def run(in_subflow):
        with box_office() as office:
            office.rival(holder, then_s=head_start_s(holder))
            office.order([PAY, take_seat("A", otherwise="B")], kind, in_subflow=in_subflow)
            return office.watch(20)

    (direct, direct_s), (inside, inside_s) = directly_and_in_a_subflow(run)
    assert direct == inside == "booked"
    assert abs(inside_s - direct_s) <= 2


@pytest.mark.parametrize(
    ("frees_rows", "keys"), [(False, USUAL_CALLS_MAX), (True, LOWER_CALLS_MAX)]
)
def test_how_often_a_provider_is_called(frees_rows, keys):
    def run(in_subflow):
        options = {"parent": {"deadline_ms": 600_000}, "frees_rows": frees_rows}
        with box_office(has_sql=True, **options) as office:
            office.order([INSERT, PAY, POLLED_CALL], in_subflow=in_subflow)
            while office.watch(4).state == "waits":
                office.restart()
            return office.state(), office.keys()

    assert set(directly_and_in_a_subflow(run)) == {("E_FINGERPRINT", keys)}
