"""Long tables are read only as far as needed, and the cost per row is constant."""

from __future__ import annotations

import cProfile
import gzip
import lzma
import os
import random
import tracemalloc
import zipfile
from concurrent.futures import ThreadPoolExecutor

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.clients.arrivals import Arrivals, read_arrivals
from raytx.loadgen.load_plan import LoadPlan, prepare
from raytx.loadgen.workloads.online_retail_csv import ORDERS_AHEAD, read_trace
from raytx.tables import table
from unit.loadgen.order_files import HEADER, save, text, typed
from unit.loadgen.workbook_file import write_workbook

LINES = 3
WANTED = 50
ROWS_NEEDED = LINES * (WANTED + ORDERS_AHEAD)


def many(orders, lines=LINES):
    """Rows of orders in sequence, for a shop with a few products."""
    draw = random.Random(1)
    return [
        [
            str(800_000 + order),
            str(22_320 + product),
            f"BOX {product * 3 % 4}",
            str(draw.randint(1, 4)),
            "2011-03-13 09:05:00",
            f"{draw.randint(1, 4)}.95",
            str(14_000 + order % 7),
            "Norway",
        ]
        for order in range(orders)
        for product in draw.choices(range(4), k=lines)
    ]


def shuffled(rows):
    return random.Random(1).sample(rows, len(rows))


ROWS = many(1_000)


def first_orders(trace):
    return [(trace.baskets[at].invoice, trace.baskets[at].lines) for at in range(WANTED)]


def plan_for(path, **options):
    return LoadPlan(data=path.parent, app="a:b", trace=path, **options)


@pytest.mark.parametrize("rows", [ROWS, ROWS[::-1]], ids=["oldest first", "newest first"])
def test_a_sorted_file_is_read_only_up_to_the_requested_orders(tmp_path, rows):
    path = save(tmp_path, text(rows))
    whole = read_trace(path)
    part = read_trace(path, orders_max=WANTED)
    assert part.rows <= ROWS_NEEDED < whole.rows
    assert first_orders(part) == first_orders(whole)


@pytest.mark.parametrize("pack", [gzip.compress, lzma.compress], ids=["gzip", "xz"])
def test_the_rest_of_a_compressed_file_is_not_unpacked(tmp_path, pack):
    cut_off = save(tmp_path, pack(text(ROWS).encode())[:-100])
    assert read_trace(cut_off, orders_max=WANTED).rows <= ROWS_NEEDED


def test_the_rest_of_a_pipe_is_not_read(tmp_path):
    path = tmp_path / "pipe"
    os.mkfifo(path)
    with ThreadPoolExecutor() as pool:
        writing = pool.submit(path.write_text, text(ROWS) * 10)
        assert read_trace(path, orders_max=WANTED).rows <= ROWS_NEEDED
        assert isinstance(writing.exception(), BrokenPipeError)


def test_the_rest_of_a_sheet_is_not_checked(tmp_path):
    rows = [HEADER, *map(typed, ROWS[:ROWS_NEEDED]), ["Total"]]
    book = write_workbook(tmp_path / "orders.xlsx", Orders=rows)
    assert read_trace(book, orders_max=WANTED).rows <= ROWS_NEEDED


def test_the_first_orders_have_the_same_returns_as_in_the_whole_file(tmp_path):
    rows = []
    for at, (invoice, sku, name, _, *rest) in enumerate(ROWS):
        rows.append(ROWS[at])
        if at % 30 == LINES - 1:
            rows.append([f"C{invoice}", sku, name, "-1", *rest])
    path = save(tmp_path, text(rows))
    whole = prepare(plan_for(path, returns=True))
    part = prepare(plan_for(path, returns=True, orders=WANTED))
    assert part.trace.rows < 2 * ROWS_NEEDED
    assert part.workload.returns == 5
    assert part.workload.matched[:5] == whole.workload.matched[:5]


def test_an_open_loop_reads_as_many_orders_as_may_arrive(tmp_path):
    arrivals = Arrivals(10.0, 2.0)
    trace = prepare(plan_for(save(tmp_path, text(ROWS)), arrivals=arrivals)).trace
    assert arrivals.expected <= len(trace.baskets) <= arrivals.expected + ORDERS_AHEAD


def test_the_first_orders_are_read_once_for_all_processes(tmp_path):
    path = save(tmp_path, text(ROWS))
    plan = plan_for(path, orders=200, processes=3)
    baskets = prepare(plan).trace.baskets
    assert len(baskets) <= plan.orders + plan.processes + ORDERS_AHEAD
    path.unlink()
    parts = [prepare(plan.share(at), "run", baskets[at::3]).workload for at in range(3)]
    placed = [part.order_id(number) for part in parts for number in range(part.orders)]
    assert sorted(placed) == [f"run-{800_000 + order}-0" for order in range(200)]


@pytest.mark.parametrize("by", ["StockCode", "Description", "Quantity", "UnitPrice", "nothing"])
def test_a_file_sorted_by_another_field_gives_whole_orders(tmp_path, by):
    # Invoice numbers still ascend within each value, as after a stable sort in a spreadsheet.
    rows = sorted(ROWS, key=lambda row: row[HEADER.index(by)]) if by in HEADER else shuffled(ROWS)
    trace = read_trace(save(tmp_path, text(rows)), orders_max=WANTED)
    assert {len(lines) for _, lines in first_orders(trace)} == {LINES}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("Line", lambda at, _: str(at % LINES + 1)),
        ("Category", lambda _, row: "toys" if row[1] < "22322" else "cups"),
        ("Warehouse", lambda at, _: "north" if at % 2 else "south"),
    ],
)
def test_a_file_sorted_by_an_extra_column_gives_whole_orders(tmp_path, name, value):
    rows = sorted(([*row, value(at, row)] for at, row in enumerate(ROWS)), key=lambda row: row[-1])
    trace = read_trace(save(tmp_path, text(rows, [*HEADER, name])), orders_max=WANTED)
    assert {len(lines) for _, lines in first_orders(trace)} == {LINES}


def test_extra_columns_that_vary_or_are_empty_do_not_force_a_full_read(tmp_path):
    rows = [[str(at), *row, ""] for at, row in enumerate(ROWS)]
    path = save(tmp_path, text(rows, ["", *HEADER, "Remark"]))
    assert read_trace(path, orders_max=WANTED).rows <= ROWS_NEEDED


def arrivals_text(rows):
    times = (f"2011-03-13 09:{at // 600:02}:{at % 600 / 10:04.1f}" for at in range(len(rows)))
    return text([[time, "/orders"] for time in times], ["time", "path"])


def cost(read, path):
    """Return the number of calls and the peak memory in bytes needed to read a file."""
    with cProfile.Profile() as profile:
        read(path)
    tracemalloc.start()
    try:
        read(path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    return sum(entry.callcount for entry in profile.getstats()), peak


@pytest.mark.parametrize(
    ("read", "write"),
    [
        pytest.param(read_trace, text, id="plain"),
        pytest.param(read_trace, lambda rows: gzip.compress(text(rows).encode()), id="gzip"),
        pytest.param(read_trace, lambda rows: text(rows).encode("utf-16"), id="UTF-16"),
        pytest.param(read_trace, lambda rows: text(shuffled(rows)), id="unsorted"),
        pytest.param(read_arrivals, arrivals_text, id="arrivals"),
    ],
)
def test_reading_time_grows_linearly_with_the_rows_and_memory_stays_small(tmp_path, read, write):
    rows = many(150, lines=20)
    # Read once to warm up the caches.
    read(save(tmp_path, write(rows[:30])))
    (calls_fixed, _), (calls_few, bytes_few), (calls, bytes_held) = (
        cost(read, save(tmp_path, write(rows[: 30 + more]))) for more in (0, 290, 2_900)
    )
    assert calls - calls_fixed <= 11 * (calls_few - calls_fixed)
    # Ten years of a shop's orders are 5.4 million rows, which must fit into 1 GB.
    assert (bytes_held - bytes_few) / (2_900 - 290) < 1e9 / 5.4e6


@pytest.mark.parametrize("before", [b"", b"time\n" + b"1\n" * 2_000])
@pytest.mark.parametrize("read", [read_trace, read_arrivals])
def test_an_endless_line_is_refused_without_being_kept(tmp_path, read, before):
    path = tmp_path / "long.csv.gz"
    path.write_bytes(gzip.compress(before) + gzip.compress(b"x" * 1_000_000) * 100)
    tracemalloc.start()
    try:
        with pytest.raises(DefiniteError, match=r"characters|header|column"):
            read(path)
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak < 16 * table.LINE_CHARS_MAX


def test_a_workbook_or_archive_past_its_limits_is_refused(tmp_path, monkeypatch):
    monkeypatch.setattr(table, "WORKBOOK_BYTES_MAX", 10_000)
    monkeypatch.setattr(table, "UNPACKED_WORKBOOK_BYTES_MAX", 50_000)
    with zipfile.ZipFile(tmp_path / "unpacked", "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("[Content_Types].xml", " " * 50_001)
        archive.writestr("xl/workbook.xml", "")
    with zipfile.ZipFile(tmp_path / "at most", "w") as archive:
        archive.writestr("[Content_Types].xml", " " * 10_001)
    for path in tmp_path.iterdir():
        with (
            pytest.raises(table.TableError, match=path.name),
            table.open_table(path, table.TableFormat(), ()),
        ):
            pass
