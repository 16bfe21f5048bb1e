"""Where a transaction's time went: spans from stored times, bars of a given width."""

from __future__ import annotations

import msgspec
import pytest

from raytx.admin.number_text import format_duration
from raytx.admin.timeline.chart import Scale, Span, TrackPhase, tracks
from raytx.admin.timeline.history import Timeline, TimelineEvent
from raytx.admin.timeline.steps import StepView
from raytx.wire.records import Parked
from unit.admin.timeline_chart_fixtures import BEGAN, HOLD, SHIP, drawn, view

TELL = StepView(
    "tell",
    "mail",
    "tell",
    "DONE",
    attempts=3,
    request={},
    prepared_ms=BEGAN + 80,
    finished_ms=BEGAN + 80,
    after=["ship"],
    after_commit=True,
)


def spans(found: Timeline, now_ms: int = BEGAN + 1_000) -> dict[str, list[tuple[str, int, int]]]:
    return {
        track.step: [
            (span.phase.name, span.from_ms - BEGAN, span.to_ms - BEGAN) for span in track.spans
        ]
        for track in tracks(found, now_ms)
    }


def test_the_waterfall_shows_a_commit() -> None:
    assert spans(view(HOLD, SHIP, TELL)) == {
        "hold": [("PREPARE", 0, 10), ("HELD", 10, 40), ("COMMIT", 40, 50)],
        "ship": [("WAIT", 0, 10), ("PREPARE", 10, 30), ("HELD", 30, 40), ("COMMIT", 40, 60)],
        "tell": [("WAIT", 0, 60), ("PERFORM", 60, 80)],
    }


def test_the_waterfall_shows_an_abort_with_a_refusal_a_rollback_and_a_tombstone() -> None:
    refused = StepView(
        "hold",
        "stock",
        "hold",
        "REFUSED",
        attempts=1,
        code="NO",
        request={},
        prepared_ms=BEGAN + 30,
        finished_ms=BEGAN + 30,
    )
    undone = msgspec.structs.replace(HOLD, step="pay", state="ROLLED_BACK")
    late = StepView(
        "ship",
        "post",
        "ship",
        "ROLLED_BACK",
        attempts=1,
        prepared_ms=BEGAN + 55,
        finished_ms=BEGAN + 55,
        after=["pay"],
    )
    assert spans(
        view(
            refused,
            undone,
            late,
            msgspec.structs.replace(TELL, state="", finished_ms=0),
            decision="ABORT",
        )
    ) == {
        "hold": [("PREPARE", 0, 30)],
        "pay": [("PREPARE", 0, 10), ("HELD", 10, 40), ("ROLLBACK", 40, 50)],
        "ship": [("WAIT", 0, 10)],
        "tell": [],
    }


def test_a_step_after_a_refused_step_is_shown_as_never_sent() -> None:
    refused = StepView(
        "hold",
        "stock",
        "hold",
        "REFUSED",
        attempts=1,
        code="NO",
        request={},
        prepared_ms=BEGAN + 30,
        finished_ms=BEGAN + 30,
    )
    behind = StepView("ship", "post", "ship", after=["hold"])
    assert spans(view(refused, behind, decision="ABORT"))["ship"] == [("WAIT", 0, 40)]


def test_unfinished_spans_extend_to_the_current_time() -> None:
    held = StepView(
        "hold", "stock", "hold", "PREPARED", attempts=1, request={}, prepared_ms=BEGAN + 10
    )
    asked = StepView("pay", "bank", "pay")
    waits = StepView("ship", "post", "ship", after=["pay"])
    found = tracks(view(held, asked, waits, decision="", decided_ms=0, ended_ms=0), BEGAN + 1_000)
    assert [track.spans[-1] for track in found] == [
        Span(TrackPhase.HELD, BEGAN + 10, BEGAN + 1_000, going=True),
        Span(TrackPhase.PREPARE, BEGAN, BEGAN + 1_000, going=True),
        Span(TrackPhase.WAIT, BEGAN, BEGAN + 1_000, going=True),
    ]


def test_clock_skew_causes_no_overlapping_bars() -> None:
    early = msgspec.structs.replace(HOLD, prepared_ms=BEGAN + 45, finished_ms=BEGAN + 39)
    (track,) = tracks(view(early), BEGAN + 1_000)
    assert all(
        before.to_ms <= after.from_ms <= after.to_ms
        for before, after in zip(track.spans, track.spans[1:], strict=False)
    )


def test_the_bars_fit_in_80_columns() -> None:
    assert (
        drawn(view(HOLD, SHIP, TELL))
        == """\
step  service  0                     80 ms   voted    done  tries  state
                           |COMMIT  |ended
hold  stock    ░░░▒▒▒▒▒▒▒▒▒██               +10 ms  +50 ms      1  COMMITTED
ship  post     ···░░░░░░▒▒▒█████            +30 ms  +60 ms      2  COMMITTED
tell  mail     ·················■■■■■■              +80 ms      3  DONE
· waits  ░ prepare  ▒ held  █ commit  ■ perform"""
    )


@pytest.mark.parametrize("width", [60, 80, 100, 200])
def test_no_line_is_wider_than_the_console(width: int) -> None:
    text = drawn(view(HOLD, SHIP, TELL), width)
    assert max(map(len, text.splitlines())) <= width


def test_the_waterfall_works_on_a_console_without_unicode() -> None:
    text = drawn(view(HOLD, SHIP, TELL), encoding="ascii")
    assert "--" in text
    assert "==" in text
    assert text.isascii()


def test_a_parked_step_is_marked() -> None:
    parked = Parked("0" * 32, "tell", "NO", "nobody", BEGAN + 500)
    waits = StepView("tell", "mail", "tell", after=["ship"], after_commit=True)
    event = TimelineEvent(BEGAN + 500, "log", "parked", "tell", code="NO")
    text = drawn(view(HOLD, SHIP, waits, ended_ms=0, parked=[parked], events=[event]))
    (line,) = [line for line in text.splitlines() if line.startswith("tell")]
    assert "■!" in line
    assert line.endswith("- parked")
    assert "! parked" in text


def test_a_gap_is_shortened_only_if_it_is_much_longer_than_all_others() -> None:
    even = Scale([0, 25, 100], 40)
    assert ([even.column(at) for at in (0, 25, 100)], even.compressed) == ([0, 10, 40], False)
    skewed = Scale([0, 10, 20, 3_600_000], 40)
    assert skewed.compressed
    assert skewed.column(10) >= 3
    assert skewed.column(3_600_000) == 40
    assert Scale([5], 40).column(5) == 0


@pytest.mark.parametrize(
    ("duration_ms", "told"),
    [
        (0, "0 ms"),
        (999, "999 ms"),
        (2_100, "2.10 s"),
        (200_000, "3m20s"),
        (7_500_000, "2h05m"),
        (273_600_000, "3d04h"),
    ],
)
def test_durations_are_formatted_with_units(duration_ms: int, told: str) -> None:
    assert format_duration(duration_ms) == told
