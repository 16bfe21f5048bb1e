"""Arrival files in many formats give the same times, or an error that names the option to set."""

from __future__ import annotations

import bz2
import gzip
import lzma
from datetime import datetime, timedelta

import pytest

from raytx.loadgen.clients.arrivals import NS, read_arrivals
from raytx.loadgen.tables.numbers import COMMA, POINT
from raytx.loadgen.tables.table import TableFormat
from raytx.loadgen.tables.times import DateOrder, TimeUnit
from raytx.orchestrator.errors import DefiniteError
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
    "BigQuery's times": counted("%Y-%m-%d %H:%M:%S UTC"),
    "a comma before the milliseconds": counted("%Y-%m-%d %H:%M:%S,000", separator=";"),
    "HTTP's dates": counted('"%a, %d %b %Y %H:%M:%S GMT"'),
    "year, month, day with slashes": counted("%Y/%m/%d %H:%M"),
    "compact dates": counted("%Y%m%dT%H%M"),
    "day first": counted("%d/%m/%Y %H:%M"),
    "month first, twelve hours": counted("%m/%d/%Y %I:%M %p"),
    "days with points, of two digits": counted("%d.%m.%y %H:%M"),
    "names of months": counted("%d %b %Y %H:%M:%S"),
    "names of months, short": counted("%d-%b-%y %H:%M"),
    "digits only": counted("%Y%m%d%H%M%S"),
    "digits only, no seconds": counted("%Y%m%d%H%M"),
    "a web server's dates": counted("%d/%b/%Y:%H:%M:%S +0100"),
    "a change of the offset": counted("%d/%b/%Y:%H:%M:%S +0100").replace(
        "23:02:00 +0100", "20:32:00 -0130"
    ),
    "day and time apart": counted("%Y-%m-%d,%H:%M", "date,time,requests"),
    "day and time apart, other names": counted("%d.%m.%Y,%H:%M", "Tag,Uhrzeit,requests"),
    "day and time apart, behind a name": counted("web,%Y%m%d,%H:%M", "host,date,time,requests"),
    "the day before the whole time": counted("%Y-%m-%d,%Y-%m-%d %H:%M", "day,minute,requests"),
    "a date in the title": "Exported,2024-01-31\n" + counted(),
    "a date as the title": "2024-01-31,\n" + counted(),
    "numbers below the title": "Orders,\nRows,5\nShops,2\n" + counted(),
    "an empty column of events": counted("%Y-%m-%d %H:%M,", "minute,events,requests"),
    "title above": "Shop,\n,\n" + counted(),
    "details above": "Source,web\nRows,5\n" + counted(),
    "groups above the names": counted(header="When,What\nminute,requests"),
    "pandas' index": "".join(
        f"{at - 1 if at else ''},{line}\n" for at, line in enumerate(counted().splitlines())
    ),
    "R's row names": '"minute"\t"requests"\n'
    + "".join(
        f'"{at}"\t{line}\n' for at, line in enumerate(counted(separator="\t").splitlines()[1:], 1)
    ),
    "counts first": "".join(
        ",".join(line.split(",")[::-1]) + "\n" for line in counted().splitlines()
    ),
    "another name of the count": counted(header="minute,Orders"),
    "other columns": "".join(
        f"{line},{'status' if not at else 200}\n" for at, line in enumerate(counted().splitlines())
    ),
    "thousands": counted(counts=['"1,200"' if count == 1_200 else count for count in COUNTS]),
    "thousands with points": counted(
        counts=["1.200" if count == 1_200 else count for count in COUNTS], separator=";"
    ),
    "whole numbers with a point": counted(counts=[f"{count}.0" for count in COUNTS]),
    "whole numbers with a comma": counted(
        counts=[f"{count},00" for count in COUNTS], separator=";"
    ),
    "missing values in another column": counted("%Y-%m-%d %H:%M,<NA>", "minute,p99,requests"),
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
        "when\n1,25\n2,5\n2,5\n10,125\n",
        "1.25\n2.5\n2.5\n10.125\n",
        "time_ms\n1250\n2500\n2500\n10125\n",
        "ts (us)\n1250000\n2500000\n2500000\n10125000\n",
        ",seconds\n0,1.25\n1,2.5\n2,2.5\n3,10.125\n",
        # An index with gaps, as a filtered or sorted table has.
        ",seconds\n3,1.25\n6,2.5\n7,2.5\n11,10.125\n",
        "Unnamed: 0,t\n9,1.25\n2,2.5\n7,2.5\n1,10.125\n",
        "id,time_ms\n101,1250\n102,2500\n103,2500\n104,10125\n",
        "index,when\n3,10:00:01.25\n6,10:00:02.5\n7,10:00:02.5\n11,10:00:10.125\n",
        "request_id,arrival_time\n1,1.25\n2,2.5\n3,2.5\n4,10.125\n",
        "OrderID,createdAt\n7,1.25\n9,2.5\n12,2.5\n13,10.125\n",
        "X,when\n1,10:00:01.25\n2,10:00:02.5\n3,10:00:02.5\n4,10:00:10.125\n",
        ",time,time_ms\n0,1.25,12\n1,2.5,11\n2,2.5,14\n3,10.125,9\n",
        # The index column contains the times.
        ",time_ms\n1.25,12\n2.5,11\n2.5,14\n10.125,9\n",
        ",date\n1.25,2011-03-28\n2.5,2011-03-28\n2.5,2011-03-28\n10.125,2011-03-28\n",
        ",status\n1.25,ok\n2.5,ok\n2.5,ok\n10.125,ok\n",
        "10:00:01.25\n10:00:02.5\n10:00:02.5\n10:00:10.125\n",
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
            "when,n\n03/04/2011 10:00,1\n04/04/2011 10:00,1\n",
            "'03/04/2011 10:00' are ambiguous.*--date-order dmy or mdy",
            {"date_order": DateOrder.DAY_FIRST},
            86_400,
        ),
        (
            "when,n\n03/04/2011 10:00,1\n04/04/2011 10:00,1\n",
            "--date-order",
            {"date_order": DateOrder.MONTH_FIRST},
            31 * 86_400,
        ),
        (
            "ts\n1300000000000\n1300000001500\n",
            "'1300000000000' is too large for seconds.*--time-unit",
            {"time_unit": TimeUnit.MILLISECONDS},
            1.5,
        ),
        (
            "day\n40630.5\n40630.5006944444\n",
            r"'40630\.5' looks like a spreadsheet's date.*--time-unit",
            {"time_unit": TimeUnit.DAYS},
            60,
        ),
        (
            "at;size\n1.125;3\n2.250;3\n",
            r"row 2: '1\.125' may be 1\.125 or 1125: pass --decimal",
            {"decimal": POINT},
            1.125,
        ),
        ("at;size\n1.125;3\n2.250;3\n", "--decimal", {"decimal": COMMA}, 1_125),
        (
            "2011-03-28 10:00,5\n2011-03-28 10:01,5\n",
            "it has no header: put a line such as time,requests above '2011",
            None,
            None,
        ),
        (
            "app,when\na,10:00\nb,10:01\norders,soon\na,10:03\nb,10:04\n",
            "row 4: 'soon'",
            None,
            None,
        ),
        ("date,time\n2011-03-28,23:59\n2011-03-29,\n", "row 3: '' is not a time", None, None),
        ("0,5\n60,7\n", "it has no header", None, None),
        (
            "size,arrived,left\n5,2011-03-28,2011-03-29\n5,2011-03-29,2011-03-29\n",
            "time column is ambiguous.*--column time=NAME",
            {"columns": {"time": "Arrived"}},
            86_400,
        ),
        (
            "t,n,hits,calls\n0,1,2,3\n1,1,2,3\n",
            "choose 'hits' or 'calls' with --column",
            {"columns": {"count": "calls"}},
            None,
        ),
        (
            "second,requests\n0,5,19\n60,5,20\n",
            "row 2: it has 3 cells, but the header has 2: if the numbers contain",
            None,
            None,
        ),
        ("t,n\n0,5\n1,2,3\n", "row 3: it has 3 cells, but the header has 2", None, None),
        ("a,b\nc,d\n", "no column of times", None, None),
        ('t,hits\n0,"5\n1,5\n2,5\n', "row 2: it has a quotation mark", None, None),
        ("t,hits\n0,5\n1,NA\n2,5\n", "row 3: 'NA' is not a number of arrivals", None, None),
        ("t,hits\n(s),(n)\n0,5\n1,5\n", r"row 2: '\(s\)' is not a time", None, None),
        ("t,count\n0,\n1,\n", "row 2: '' is not a number of arrivals", None, None),
        ("t,requests\n0,NA\n1,NA\n", "row 2: 'NA' is not a number of arrivals", None, None),
        ("t,hits\n", "no rows below its header", None, None),
        ("t\n0\n90000\n", "it spans 90,000 s.*--duration", {}, 90_000),
        ("t,hits\n0,9000\n0.001,9000\n", "it has 9,000,000 arrivals a second.*--rate", {}, None),
        ("t\nnan\n1\n2\n", "row 2: 'nan' is not a time", None, None),
        ("when\nsoon\n1\n2\n", "row 2: 'soon' is not a time", None, None),
        ("a,b\nc,d\n1,2\n2,2\n", "lines 1 and 2 may both be the header", None, None),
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


def test_the_order_of_day_and_month_is_not_required_if_it_makes_no_difference(tmp_path):
    assert seconds(read_arrivals(save(tmp_path, "t\n03/04/2011 10:00\n03/04/2011 10:05\n"))) == [
        0.0,
        300.0,
    ]
    # The 13th cannot be a month, which resolves the order for the earlier rows.
    assert (
        read_arrivals(
            save(tmp_path, "t\n11/04/2011\n12/04/2011\n13/04/2011\n"), duration_s=9.0
        ).span_ns
        == 2 * 86_400 * NS
    )


def test_numeric_columns_that_are_not_used_as_counts_are_reported(tmp_path):
    found = read_arrivals(save(tmp_path, "time,Bestellungen,path\n0,5,/\n1,7,/\n"))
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


def test_the_first_column_is_the_default_time_column_and_the_choice_is_reported(tmp_path):
    found = read_arrivals(save(tmp_path, "elapsed,begun\n0.5,2011-03-28\n1.5,2011-03-28\n"))
    assert seconds(found) == [0.0, 1.0]
    assert "--column time=begun" in found.notes[0]
    assert seconds(read_arrivals(save(tmp_path, "time,events\n0,login\n1,order\n"))) == [0.0, 1.0]
    # Times never decrease, so the column of sizes is not taken for times.
    assert seconds(read_arrivals(save(tmp_path, "size,begun\n9,10:00:01\n5,10:00:03\n"))) == [
        0.0,
        2.0,
    ]


@pytest.mark.parametrize(
    "header",
    [
        "order,timestamp",
        "size,time_ms",
        ",elapsed",
        "id,elapsed",
        "user,arrival_time",
        "Kunde,Zeit",
    ],
)
def test_a_note_names_any_other_column_that_may_hold_the_time(tmp_path, header):
    found = read_arrivals(save(tmp_path, f"{header}\n3,0.5\n7,1.5\n"))
    assert f"--column time={header.partition(',')[2]}" in found.notes[0]


@pytest.mark.parametrize(
    "content",
    [
        "date,time\n2011-03-28,23:59\n2011-03-29,00:01\n",
        # Dates with a midnight time, as databases export them.
        "date,time\n2011-03-28 00:00:00.000,23:59\n2011-03-29 00:00:00.000,00:01\n",
        "date,time\n3/28/2011 0:00,23:59\n3/29/2011 0:00,0:01\n",
        "date,time\n3/28/2011 12:00:00 AM,23:59\n3/29/2011 12:00:00 AM,0:01\n",
        "time,date\n11:59 PM,03/28/2011\n12:01 AM,03/29/2011\n",
    ],
)
def test_day_and_time_in_two_columns_are_combined(tmp_path, content):
    found = read_arrivals(save(tmp_path, content))
    assert seconds(found) == [0.0, 120.0]
    assert list(found.notes) == []


def test_a_workbook_may_have_day_and_time_in_separate_columns(tmp_path):
    days = [datetime.fromisoformat(day) for day in ("2011-03-28", "2011-03-29")]
    rows = [["date", "time"], [days[0], "23:59"], [days[1], "00:01"]]
    assert seconds(read_arrivals(write_workbook(tmp_path / "a.xlsx", Log=rows))) == [0.0, 120.0]


def test_a_duration_column_is_not_mistaken_for_the_time_of_day(tmp_path):
    path = save(tmp_path, "date,stay,visits\n2011-03-28,00:03:10,5\n2011-03-29,00:04:00,7\n")
    assert list(read_arrivals(path, duration_s=9.0).starts_ns) == [0, 86_400 * NS]


@pytest.mark.parametrize(
    ("content", "note"),
    [
        (
            "date,hour,hits\n2011-03-28,22,5\n2011-03-28,23,5\n2011-03-29,0,5\n",
            "same time in 'date'",
        ),
        ("date,hour\n2011-03-28,22\n2011-03-28,23\n2011-03-29,0\n", "same time in 'date'"),
        ("hour,minute,hits\n1,0,5\n1,30,5\n2,0,5\n", "same time in 'hour'"),
        ("minute,hits\n0,5\n1,5\n", "'minute' is read as seconds"),
        ("date,stay\n2011-03-28,0:05\n2011-03-28,0:02\n2011-03-29,0:03\n", "same time in 'date'"),
        ("left,came\n10:00:05,10:00:01\n10:00:06,10:00:03\n", "--column time=came"),
        (",time_ms\n0,120\n60,130\n", "not from the index"),
        (",requests,time_ms\n0,5,120\n60,7,130\n", "--column time=time_ms"),
        ("time,events\n0,\n1,\n", "one arrival, since 'events' has no numbers"),
        ("time,hits\n0,NA\n1,NA\n", "one arrival, since 'hits' has no numbers"),
    ],
)
def test_every_guess_is_reported(tmp_path, content, note):
    assert note in " ".join(read_arrivals(save(tmp_path, content), duration_s=9.0).notes)


def test_an_explicit_time_column_is_not_reported_as_a_guess(tmp_path):
    path = save(tmp_path, "a,b\n0.5,1.5\n1.5,3.5\n")
    assert not read_arrivals(path, form=TableFormat(columns={"time": "a"})).notes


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
    return "\n".join(["begun,requests", *rows, ""])


@pytest.mark.parametrize(
    ("decimals", "step_s"), [(4, 60), (5, 60), (6, 60), (10, 60), (6, 86_460), (10, 86_460)]
)
def test_a_spreadsheets_rounded_day_numbers_are_not_read_as_seconds(tmp_path, decimals, step_s):
    path = save(tmp_path, day_numbers(decimals, step_s))
    with pytest.raises(DefiniteError, match=r"column 'begun': .* spreadsheet's date.*unit days"):
        read_arrivals(path)
    found = read_arrivals(path, duration_s=10.0, form=TableFormat(time_unit=TimeUnit.DAYS))
    assert found.starts_ns[-1] / NS == pytest.approx(2 * step_s, abs=86_400 / 10**decimals + 0.01)
    assert not found.notes


@pytest.mark.parametrize("content", [day_numbers(0, 86_400), day_numbers(3, 90_000)])
def test_numbers_that_may_be_days_or_seconds_since_midnight_get_a_note(tmp_path, content):
    path = save(tmp_path, content)
    found = read_arrivals(path)
    assert found.starts_ns[-1] / NS == pytest.approx(2, abs=0.1)
    (note,) = found.notes
    assert note.endswith("if they are a spreadsheet's dates, pass --time-unit days")
    assert not read_arrivals(path, form=TableFormat(time_unit=TimeUnit.SECONDS)).notes


@pytest.mark.parametrize("separator", [",", ";", "\t"])
@pytest.mark.parametrize("columns", [{"count": "value"}, {"time": "stamp", "count": "value"}])
def test_columns_can_be_named_when_a_count_follows_the_seconds(tmp_path, separator, columns):
    path = save(tmp_path, counted("%Y-%m-%d %H:%M:%S", "stamp,value", separator))
    found = read_arrivals(path, form=TableFormat(columns=columns))
    assert list(found.counts) == COUNTS
    assert found.duration_s == 300
    with pytest.raises(DefiniteError, match=r"no such column; the columns are 'stamp', 'value'$"):
        read_arrivals(path, form=TableFormat(columns={"count": "values"}))
