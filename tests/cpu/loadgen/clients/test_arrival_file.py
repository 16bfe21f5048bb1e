"""Arrival files in many formats give the same times, or an error that names the option to set."""

from __future__ import annotations

import bz2
import gzip
import lzma
from datetime import datetime, timedelta

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.clients.arrivals import NS, read_arrivals
from raytx.tables.cells import DecimalMark, TimeUnit
from raytx.tables.table import TableFormat
from unit.loadgen.workbook_file import write_workbook

BEGIN = datetime(2011, 3, 28, 22, 58)  # noqa: DTZ001 - without a zone, as people have them
COUNTS = [4, 1_200, 0, 7, 31]
MINUTES = [BEGIN + timedelta(minutes=at) for at in range(len(COUNTS))]


def counted(form="%Y-%m-%d %H:%M", header="minute,requests", separator=",", counts=COUNTS):
    rows = [
        separator.join((at.strftime(form), str(count)))
        for at, count in zip(MINUTES, counts, strict=True)
    ]
    return "\n".join([header.replace(",", separator), *rows]) + "\n"


def save(tmp_path, content, name="arrivals.csv"):
    path = tmp_path / name
    path.write_bytes(content if isinstance(content, bytes) else content.encode())
    return path


def seconds(schedule):
    return [at_ns / NS for at_ns in schedule.offsets()]


@pytest.mark.parametrize(
    ("content", "columns"),
    [
        ("made,country,paid\n1,DE,t\n2,AT,t\n4,FR,f\n", {"time": "made"}),
        ("Orders\nDate,2026-03-14\n\ntime,flag\n1,t\n2,at\n4,t\n", {}),
        ('time,"a note\non two lines"\n1,"a, b,\nc, d"\n2,\n4,"""x"",\n,,"\n', {}),
    ],
)
def test_neither_a_title_nor_data_is_taken_for_the_header(tmp_path, content, columns):
    found = read_arrivals(save(tmp_path, content), form=TableFormat(columns=columns))
    assert seconds(found) == [0, 1, 3]


PER_MINUTE = {
    "byte-order mark": counted().encode("utf-8-sig"),
    "UTF-16, tabs": counted(separator="\t").encode("utf-16"),
    "UTF-16, big-endian, no mark": counted().encode("utf-16-be"),
    "UTF-32": counted().encode("utf-32"),
    "a code page in title and names": (
        "Übersicht;\n" + counted(header="Période,requests", separator=";")
    ).encode("cp1252"),
    "old Mac's line ends": counted().replace("\n", "\r"),
    "line ends that Windows has doubled": counted().replace("\n", "\r\r\n"),
    "names in capitals": counted(header="MINUTE,REQUESTS"),
    "a space behind each comma": counted(separator=", "),
    "all in quotes": counted(
        '"%Y-%m-%d %H:%M"', '"minute","requests"', counts=[f'"{count}"' for count in COUNTS]
    ),
    "semicolons": counted(separator=";"),
    "pipes": counted(separator="|"),
    "T between date and time, and a zone": counted("%Y-%m-%dT%H:%M:00Z"),
    "an offset": counted("%Y-%m-%d %H:%M+02:00"),
    "PostgreSQL's times": counted("%Y-%m-%d %H:%M:%S+00"),
    "SQL Server's times": counted("%Y-%m-%d %H:%M:%S.0000000 +01:00"),
    "a comma before the milliseconds": counted("%Y-%m-%d %H:%M:%S,000", separator=";"),
    "compact dates": counted("%Y%m%dT%H%M"),
    "a change of the offset": counted("%Y-%m-%d %H:%M+01:00").replace("23:02+01:00", "20:32-01:30"),
    "day and time apart": counted("%Y-%m-%d,%H:%M", "date,time,requests"),
    "day and time apart, behind a name": counted("web,%Y%m%d,%H:%M", "host,date,time,requests"),
    "the day before the whole time": counted("%Y-%m-%d,%Y-%m-%d %H:%M", "day,time,requests"),
    "a date in the title": "Exported,2024-01-31\n" + counted(),
    "a date as the title": "2024-01-31,\n" + counted(),
    "numbers below the title": "Orders,\nRows,5\nShops,2\n" + counted(),
    "title above": "Shop,\n,\n" + counted(),
    "details above": "Source,web\nRows,5\n" + counted(),
    "groups above the names": counted(header="When,What\nminute,requests"),
    "pandas' index": "".join(
        f"{at - 1 if at else ''},{line}\n" for at, line in enumerate(counted().splitlines())
    ),
    "counts first": "".join(
        ",".join(line.split(",")[::-1]) + "\n" for line in counted().splitlines()
    ),
    "another name of the count": counted(header="minute,Orders"),
    "other columns": counted("%Y-%m-%d %H:%M,200", "time,status,requests"),
    "whole numbers with a point": counted(counts=[f"{count}.0" for count in COUNTS]),
    "whole numbers with a comma": counted(
        counts=[f"{count},00" for count in COUNTS], separator=";"
    ),
    "missing values in another column": counted("%Y-%m-%d %H:%M,<NA>", "time,p99,requests"),
    "empty rows": counted().replace("\n", "\n,\n") + ",\n \n",
    "a separator at each row's end": counted().replace("\n", ",\n"),
    "gzip": gzip.compress(counted().encode()),
    "bzip2": bz2.compress(counted().encode()),
    "xz": lzma.compress(counted().encode()),
    "Excel's own separator line": "sep=;\r\n" + counted(separator=";").replace("\n", "\r\n"),
}


@pytest.mark.parametrize("form", PER_MINUTE)
def test_every_file_format_gives_the_same_arrivals(tmp_path, form):
    expected = seconds(read_arrivals(save(tmp_path, counted(), "as_documented.csv")))
    assert len(expected) == sum(COUNTS)
    assert seconds(read_arrivals(save(tmp_path, PER_MINUTE[form]))) == expected


@pytest.mark.parametrize(
    "form",
    [
        "%Y-%m-%d %H:%M:%S UTC",
        "%a, %d %b %Y %H:%M:%S GMT",
        "%Y/%m/%d %H:%M",
        "%d/%m/%Y %H:%M",
        "%m/%d/%Y %I:%M %p",
        "%d.%m.%y %H:%M",
        "%y-%m-%d %H:%M",
        "%Y%m%d%H%M%S",
        "%d/%b/%Y:%H:%M:%S +0100",
        "%H:%M",
    ],
)
def test_a_date_that_is_not_in_iso_8601_needs_its_format(tmp_path, form):
    path = save(tmp_path, counted(form, "time,requests", ";"))
    with pytest.raises(DefiniteError, match=r"row 2: .*--date-format"):
        read_arrivals(path)
    found = read_arrivals(path, form=TableFormat(date_format=form))
    assert list(found.starts_ns) == [minute * 60 * NS for minute in range(len(COUNTS))]


@pytest.mark.parametrize("form", ["%Y", "%Y %Y", "%Q"])
def test_a_wrong_date_format_is_refused(tmp_path, form):
    with pytest.raises(DefiniteError, match=r"row 2: .* does not match --date-format"):
        read_arrivals(save(tmp_path, counted()), form=TableFormat(date_format=form))


def test_a_workbook_gives_the_same_arrivals_as_a_text_file(tmp_path):
    book = write_workbook(
        tmp_path / "a.xlsx",
        Log=[["minute", "requests"], *map(list, zip(MINUTES, COUNTS, strict=True))],
    )
    assert seconds(read_arrivals(book)) == seconds(read_arrivals(save(tmp_path, counted())))


@pytest.mark.parametrize(
    "content",
    [
        "at;path\n1,25;/a\n2,5;/b\n2,5;/c\n10,125;/d\n",
        "1.25\n2.5\n2.5\n10.125\n",
        "time_ms\n1250\n2500\n2500\n10125\n",
        "ts (us)\n1250000\n2500000\n2500000\n10125000\n",
        ",seconds\n0,1.25\n1,2.5\n2,2.5\n3,10.125\n",
        # An index with gaps, as a filtered or sorted table has.
        ",seconds\n3,1.25\n6,2.5\n7,2.5\n11,10.125\n",
        "Unnamed: 0,t\n9,1.25\n2,2.5\n7,2.5\n1,10.125\n",
        "id,time_ms\n101,1250\n102,2500\n103,2500\n104,10125\n",
        ",time,latency_ms\n0,1.25,12\n1,2.5,11\n2,2.5,14\n3,10.125,9\n",
        '"t"\n"1.25"\n"2.5"\n"2.5"\n"10.125"\n',
        "t\n1.25e0\n2.5E0\n2.5\n1.0125e+1\n",
    ],
)
def test_each_row_is_an_arrival_at_its_time(tmp_path, content):
    assert seconds(read_arrivals(save(tmp_path, content))) == [0.0, 1.25, 1.25, 8.875]


@pytest.mark.parametrize(
    ("content", "message", "choice", "last_s"),
    [
        (
            "time\n03/04/05\n04/04/05\n",
            "'03/04/05' is not a time.*--date-format",
            {"date_format": "%d/%m/%y"},
            86_400,
        ),
        ("time\n03/04/05\n04/04/05\n", "--date-format", {"date_format": "%m/%d/%y"}, 31 * 86_400),
        (
            "ts\n1300000000000\n1300000001500\n",
            "'1300000000000' is too large for seconds.*--time-unit",
            {"time_unit": TimeUnit.MILLISECONDS},
            1.5,
        ),
        (
            "date\n40630.5\n40630.5006944444\n",
            r"'40630\.5' may be seconds or a spreadsheet's date.*--time-unit",
            {"time_unit": TimeUnit.DAYS},
            60,
        ),
        (
            "at;size\n1.125;3\n2.250;3\n",
            r"row 2: '1\.125' may be 1\.125 or 1125: pass --decimal",
            {"decimal": DecimalMark.POINT},
            1.125,
        ),
        ("at;size\n1.125;3\n2.250;3\n", "--decimal", {"decimal": DecimalMark.COMMA}, 1_125),
        ('t,count\n0,"1,200"\n1,5\n', "--decimal", {"decimal": DecimalMark.POINT}, 1),
        (
            "2011-03-28 10:00,5\n2011-03-28 10:01,5\n",
            "add a header such as time,count if it has none; the columns are '2011",
            None,
            None,
        ),
        ("date,time\n2011-03-28,23:59\n2011-03-29,\n", "row 3: '2011-03-29 ' is not", None, None),
        ("0,5\n60,7\n", "add a header", None, None),
        (
            "size,arrived,left\n5,2011-03-28,2011-03-29\n5,2011-03-29,2011-03-29\n",
            "name its time column with --column time=NAME",
            {"columns": {"time": "Arrived"}},
            86_400,
        ),
        (
            "date,created_at\n2011-03-28,2011-03-28T10:00\n2011-03-29,2011-03-29T10:01\n",
            "pass --column time=created_at or --column time=date",
            {"columns": {"time": "created_at"}},
            86_460,
        ),
        (
            "t,n,hits,calls\n0,1,2,3\n1,1,2,3\n",
            "choose 'hits' or 'calls' with --column",
            {"columns": {"count": "calls"}},
            None,
        ),
        ("second,requests\n0,5,19\n60,5,20\n", "row 2: 3 cells, but the header has 2", None, None),
        ("t,n\n0,5\n1,2,3\n", "row 3: 3 cells, but the header has 2", None, None),
        ("a,b\nc,d\n", "--column time=NAME", None, None),
        ('t,hits\n0,"5\n1,5\n2,5\n', "line 2 has a quotation mark", None, None),
        ("t,hits\n0,5\n1,NA\n2,5\n", "row 3: 'NA' is not a number of arrivals", None, None),
        ("t,hits\n(s),(n)\n0,5\n1,5\n", r"row 2: '\(s\)' is not a time", None, None),
        ("t,count\n0,\n1,\n", "row 2: '' is not a number of arrivals", None, None),
        ("t,requests\n0,NA\n1,NA\n", "row 2: 'NA' is not a number of arrivals", None, None),
        ("t,hits\n", "at least two rows", None, None),
        ("t\n0\n90000\n", "it spans 90,000 s.*--duration", {}, 90_000),
        ("t,hits\n0,9000\n0.001,9000\n", "it has 9,000,000 arrivals a second.*--rate", {}, None),
        ("t\nnan\n1\n2\n", "row 2: 'nan' is not a time", None, None),
        ("when\nsoon\n1\n2\n", "row 2: 'soon' is not a time", None, None),
        ("time,events\n0,login\n1,order\n", "'login' is not a number.*rename", None, None),
        ("t\n0\n1e30\n", "row 3: its time or count is out of range", None, None),
        ("t\n-9e9\n9e9\n", "its times span centuries", None, None),
        ("t,n\n0,5\n,7\n2,5\n", "row 3: '' is not a time", None, None),
    ],
)
def test_an_ambiguous_format_is_refused_until_an_option_settles_it(
    tmp_path, content, message, choice, last_s
):
    path = save(tmp_path, content)
    with pytest.raises(DefiniteError, match=message):
        read_arrivals(path)
    if choice is not None:
        found = read_arrivals(path, duration_s=10.0, form=TableFormat(**choice))
        assert last_s is None or found.starts_ns[-1] / NS == pytest.approx(last_s, abs=0.01)


def test_numeric_columns_that_are_not_used_as_counts_are_reported(tmp_path):
    found = read_arrivals(save(tmp_path, "time,Bestellungen,path\n0,5.0,/\n1,7,/\n"))
    assert len(seconds(found)) == 2
    assert len(found.notes) == 1
    assert "--column count=Bestellungen" in found.notes[0]
    counts = TableFormat(columns={"count": "bestellungen"})
    assert (
        len(
            seconds(
                read_arrivals(save(tmp_path, "time,Bestellungen,path\n0,5,/\n1,7,/\n"), form=counts)
            )
        )
        == 12
    )


@pytest.mark.parametrize(
    "content",
    [
        "Row ID,Order ID,Order Date\n1,A-1,2026-03-14\n2,A-2,2026-03-01\n",
        "Row ID\n1\n2\n",
        "Row ID,count\n1,5\n2,5\n",
        "minute,hits\n0,5\n1,5\n",
        "Kunde,Zeit\n3,0.5\n7,1.5\n",
        "time,time_ms\n3,0.5\n7,1.5\n",
        "left,came\n2026-03-01,2026-03-01\n2026-03-02,2026-03-02\n",
    ],
)
def test_the_time_column_is_never_guessed(tmp_path, content):
    with pytest.raises(DefiniteError, match="--column time="):
        read_arrivals(save(tmp_path, content))


@pytest.mark.parametrize(
    ("content", "form"),
    [
        ("date,time\n2011-03-28,23:59\n2011-03-29,00:01\n", None),
        ("time,date\n11:59 PM,03/28/2011\n12:01 AM,03/29/2011\n", "%m/%d/%Y %I:%M %p"),
    ],
)
def test_day_and_time_in_two_columns_are_combined(tmp_path, content, form):
    found = read_arrivals(save(tmp_path, content), form=TableFormat(date_format=form))
    assert seconds(found) == [0.0, 120.0]
    assert list(found.notes) == []


def test_a_workbook_may_have_day_and_time_in_separate_columns(tmp_path):
    days = [datetime.fromisoformat(day) for day in ("2011-03-28", "2011-03-29")]
    rows = [["date", "time"], [days[0], "23:59"], [days[1], "00:01"]]
    assert seconds(read_arrivals(write_workbook(tmp_path / "a.xlsx", Log=rows))) == [0.0, 120.0]


def test_a_duration_column_is_not_mistaken_for_the_time_of_day(tmp_path):
    path = save(tmp_path, "date,stay,visits\n2011-03-28,00:03:10,5\n2011-03-29,00:04:00,7\n")
    assert list(read_arrivals(path, duration_s=9.0).starts_ns) == [0, 86_400 * NS]


def test_counts_that_share_a_time_are_reported(tmp_path):
    path = save(tmp_path, "date,hour,hits\n2011-03-28,22,5\n2011-03-28,23,5\n2011-03-29,0,5\n")
    (note,) = read_arrivals(path, duration_s=9.0).notes
    assert "rows with the same time arrive at once" in note


@pytest.mark.parametrize("separator", [",", ";", "\t", "|"])
def test_quotes_that_parse_with_only_one_separator_do_not_invalidate_the_file(tmp_path, separator):
    text = 'second~requests\n0.5~1\n600.5~1\n"1200.5"~1\n"1800.5"~1\n'.replace("~", separator)
    assert len(seconds(read_arrivals(save(tmp_path, text)))) == 4


@pytest.mark.parametrize("duration_s", [0.0, -1.0, float("nan"), float("inf")])
def test_a_duration_too_short_for_any_arrival_is_refused(tmp_path, duration_s):
    with pytest.raises(DefiniteError, match="give a --duration above 0"):
        read_arrivals(save(tmp_path, counted()), duration_s=duration_s)


def day_numbers(decimals, step_s=60):
    rows = [f"{35_983 + (61_200 + at * step_s) / 86_400:.{decimals}f},5" for at in range(3)]
    return "\n".join(["time,requests", *rows, ""])


@pytest.mark.parametrize(
    ("decimals", "step_s"), [(4, 60), (5, 60), (6, 60), (10, 60), (6, 86_460), (10, 86_460)]
)
def test_a_spreadsheets_rounded_day_numbers_are_not_read_as_seconds(tmp_path, decimals, step_s):
    path = save(tmp_path, day_numbers(decimals, step_s))
    with pytest.raises(DefiniteError, match=r"row 2: .* spreadsheet's date.*unit days"):
        read_arrivals(path)
    found = read_arrivals(path, duration_s=10.0, form=TableFormat(time_unit=TimeUnit.DAYS))
    assert found.starts_ns[-1] / NS == pytest.approx(2 * step_s, abs=86_400 / 10**decimals + 0.01)
    assert not found.notes


def test_numbers_that_may_be_days_are_seconds_if_the_user_says_so(tmp_path):
    path = save(tmp_path, day_numbers(0, 86_400))
    found = read_arrivals(path, form=TableFormat(time_unit=TimeUnit.SECONDS))
    assert found.starts_ns[-1] == 2 * NS


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("columns", [{"count": "value"}, {"time": "stamp", "count": "value"}])
def test_columns_can_be_named_when_a_count_follows_the_seconds(tmp_path, separator, columns):
    path = save(tmp_path, counted("%Y-%m-%d %H:%M:%S", "stamp,value", separator))
    found = read_arrivals(path, form=TableFormat(columns=columns))
    assert list(found.counts) == COUNTS
    assert found.duration_s == 300
    with pytest.raises(DefiniteError, match=r"no such column; the columns are 'stamp', 'value'$"):
        read_arrivals(path, form=TableFormat(columns={"count": "values"}))
