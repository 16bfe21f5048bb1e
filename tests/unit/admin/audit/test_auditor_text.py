"""The counts that `raytx audit` prints cover every saga, not only the app's first."""

import io

import pytest
from rich.console import Console

from raytx.admin.audit.auditor import AuditReport, FlowCounts
from raytx.cli.audit import audit_text


def printed(sagas: dict[str, tuple[int, int, int]], first: str) -> list[str]:
    """The output for an app whose first saga is `first`, given each saga's three counts."""
    counts = {name: FlowCounts(*numbers) for name, numbers in sagas.items()}
    of_first = counts.get(first, FlowCounts())
    report = AuditReport(
        by_saga=counts,
        committed=of_first.committed,
        aborted=of_first.aborted,
        open=sum(one.open for one in counts.values()),
    )
    out = io.StringIO()
    Console(file=out, width=100).print(audit_text(report))
    return [" ".join(line.split()) for line in out.getvalue().splitlines()]


@pytest.mark.parametrize(
    ("sagas", "total"),
    [
        ({"rent": (2, 1, 0), "give_back": (5, 0, 0)}, "7 committed, 1 aborted, 0 open, 0 parked"),
        ({"give_back": (5, 0, 0)}, "5 committed, 0 aborted, 0 open, 0 parked"),
        ({"rent": (0, 0, 3), "give_back": (0, 4, 1)}, "0 committed, 4 aborted, 4 open, 0 parked"),
        ({"rent": (1, 0, 0), "": (0, 2, 0)}, "1 committed, 2 aborted, 0 open, 0 parked"),
        (
            {"rent": (1_000, 0, 0), "clean": (500, 20, 0), "close": (1, 0, 0)},
            "1,501 committed, 20 aborted, 0 open, 0 parked",
        ),
    ],
)
def test_the_counts_cover_every_saga(sagas, total) -> None:
    assert printed(sagas, first="rent")[1] == total


def test_each_of_several_sagas_has_a_line() -> None:
    lines = printed({"rent": (2, 1, 0), "give_back": (5, 0, 6), "": (0, 3, 0)}, first="rent")
    assert lines[2:6] == [
        "flow committed aborted open",
        "(cancelled before it was submitted) 0 3 0",
        "give_back 5 0 6",
        "rent 2 1 0",
    ]


def test_a_single_saga_gets_no_separate_line() -> None:
    assert printed({"rent": (2, 1, 0)}, first="rent") == [
        "audit ok",
        "2 committed, 1 aborted, 0 open, 0 parked",
    ]
