from __future__ import annotations

import lzma
from pathlib import Path

import pytest

from raytx.errors import DefiniteError
from raytx.loadgen.workloads.baskets import Line, demand_of
from raytx.loadgen.workloads.online_retail_csv import Skipped, read_trace

HEADER = "InvoiceNo,StockCode,Description,Quantity,InvoiceDate,UnitPrice,CustomerID,Country"
GOOD = "536365,85123A,WHITE HOLDER,6,2010-12-01 08:26:00,2.55,17850,United Kingdom"


def write(tmp_path: Path, *rows: str, header: str = HEADER) -> Path:
    path = tmp_path / "trace.csv"
    path.write_text("\n".join((header, *rows)) + "\n", encoding="utf-8")
    return path


def row(
    *,
    invoice="536365",
    sku="85123A",
    text="",
    quantity="6",
    date="2010-12-01 08:26:00",
    price="2.55",
    customer="17850",
    country="United Kingdom",
) -> str:
    return f"{invoice},{sku},{text},{quantity},{date},{price},{customer},{country}"


def test_lines_of_one_invoice_form_one_order_even_if_they_are_not_adjacent(tmp_path):
    trace = read_trace(
        write(
            tmp_path,
            GOOD,
            row(invoice="536366", sku="22423"),
            row(sku="71053", quantity="1", price="3.39"),
        )
    )
    assert len(trace.baskets) == 2
    assert trace.baskets[0].invoice == "536365"
    assert trace.baskets[0].lines == [Line("85123A", 6, 255), Line("71053", 1, 339)]
    assert trace.baskets[0].customer == "17850"
    assert trace.baskets[0].country == "United Kingdom"
    demand = demand_of(trace.baskets, 2)
    assert demand.lines == 3
    assert demand.units == 13
    assert demand.amount_minor == 6 * 255 + 6 * 255 + 339


def test_codes_are_folded_to_upper_case_and_a_sku_on_several_lines_is_summed(tmp_path):
    trace = read_trace(
        write(tmp_path, row(sku="85123a", price="2.55"), row(sku="85123A", price="1.10"))
    )
    assert [line.sku for line in trace.baskets[0].lines] == ["85123A", "85123A"]
    demand = demand_of(trace.baskets, 1)
    assert demand.units_by_sku == {"85123A": 12}
    assert demand.minor_by_customer == {"17850": 6 * 255 + 6 * 110}


@pytest.mark.parametrize(
    ("odd", "reason"),
    [
        ({"invoice": "C536379", "quantity": "-1"}, Skipped.CREDIT_NOTE),
        ({"invoice": "A563185"}, Skipped.OTHER_INVOICE),
        ({"quantity": "-10"}, Skipped.QUANTITY_NOT_POSITIVE),
        ({"quantity": "0"}, Skipped.QUANTITY_NOT_POSITIVE),
        ({"price": "0.00"}, Skipped.PRICE_NOT_POSITIVE),
        ({"price": "-5.00"}, Skipped.PRICE_NOT_POSITIVE),
        ({"price": "0.001"}, Skipped.PRICE_NOT_POSITIVE),
        ({"sku": "POST"}, Skipped.NOT_A_PRODUCT),
        ({"sku": "gift_0001_20"}, Skipped.NOT_A_PRODUCT),
        ({"sku": "85123ABC"}, Skipped.NOT_A_PRODUCT),
        ({"customer": ""}, Skipped.NO_CUSTOMER),
    ],
)
def test_rows_that_are_not_order_lines_are_counted_by_reason(tmp_path, odd, reason):
    trace = read_trace(write(tmp_path, GOOD, row(**odd)))
    assert trace.rows == 2
    assert trace.skipped == {reason: 1}
    assert demand_of(trace.baskets, 1).lines == 1


@pytest.mark.parametrize(
    ("broken", "message"),
    [
        ({"quantity": "six"}, "column Quantity"),
        ({"quantity": ""}, "column Quantity"),
        ({"quantity": "1.5"}, "column Quantity"),
        ({"quantity": "10000001"}, "column Quantity"),
        ({"price": "NaN"}, "column UnitPrice"),
        ({"price": "1:5"}, "column UnitPrice"),
        ({"price": ""}, "column UnitPrice"),
        ({"customer": "Smith"}, "column CustomerID"),
        ({"invoice": ""}, "column InvoiceNo"),
        ({"text": "a,b"}, "9 cells"),
        ({"text": '"a"b'}, "not CSV"),
    ],
)
def test_the_error_for_a_broken_row_names_its_number_and_column(tmp_path, broken, message):
    path = write(tmp_path, GOOD, GOOD, row(**broken), GOOD)
    with pytest.raises(DefiniteError, match=rf"row 3 \(line 4 of the file\), {message}") as caught:
        read_trace(path)
    assert caught.value.code == "E_TRACE_ROW"


def test_skip_bad_counts_broken_rows_and_reports_the_first(tmp_path):
    trace = read_trace(write(tmp_path, GOOD, row(quantity="six"), row(sku="22423")), skip_bad=True)
    assert trace.skipped == {Skipped.BAD_ROW: 1}
    assert trace.bad == ["row 2 (line 3 of the file), column Quantity: 'six' is not a whole number"]
    assert demand_of(trace.baskets, 1).lines == 2


def test_skip_bad_continues_after_a_row_that_is_not_csv(tmp_path):
    trace = read_trace(write(tmp_path, GOOD, row(text='"a"b'), row(sku="22423")), skip_bad=True)
    assert trace.skipped == {Skipped.BAD_ROW: 1}
    assert demand_of(trace.baskets, 1).lines == 2


def test_a_row_that_gives_an_invoice_a_second_customer_counts_as_broken(tmp_path):
    with pytest.raises(DefiniteError, match=r"row 2 .* column CustomerID"):
        read_trace(write(tmp_path, GOOD, row(customer="13047")))


def test_compressed_and_plain_files_read_the_same(tmp_path):
    plain = write(tmp_path, GOOD, row(sku="22423"))
    packed = tmp_path / "trace.csv.xz"
    packed.write_bytes(lzma.compress(plain.read_bytes()))
    assert read_trace(packed).baskets[0].lines == read_trace(plain).baskets[0].lines


def test_a_truncated_archive_is_refused(tmp_path):
    packed = tmp_path / "trace.csv.xz"
    packed.write_bytes(lzma.compress(write(tmp_path, *[GOOD] * 500).read_bytes())[:-40])
    with pytest.raises(DefiniteError, match="cannot be read"):
        read_trace(packed)


def test_columns_may_be_in_any_order_but_must_all_exist(tmp_path):
    header = "CustomerID,Quantity,UnitPrice,StockCode,InvoiceNo"
    trace = read_trace(write(tmp_path, "17850.0,6,2.55,85123A,536365", header=header))
    assert trace.baskets[0].lines == [Line("85123A", 6, 255)]
    assert trace.baskets[0].customer == "17850"
    with pytest.raises(DefiniteError, match="no column UnitPrice"):
        read_trace(write(tmp_path, header="CustomerID,Quantity,StockCode,InvoiceNo"))


def test_missing_and_empty_files_are_refused(tmp_path):
    with pytest.raises(DefiniteError, match="there is no file"):
        read_trace(tmp_path / "absent.csv")
    (tmp_path / "empty.csv").write_text("")
    with pytest.raises(DefiniteError, match="is empty"):
        read_trace(tmp_path / "empty.csv")


def test_prices_are_rounded_to_whole_pence_half_to_even_without_floats(tmp_path):
    trace = read_trace(
        write(
            tmp_path, row(price="0.025"), row(price="0.035"), row(price="649.5"), row(price="1.005")
        )
    )
    assert [line.unit_price_minor for line in trace.baskets[0].lines] == [2, 4, 64_950, 100]


def test_credit_notes_keep_their_position_and_omit_items_that_cannot_be_returned(tmp_path):
    trace = read_trace(
        write(
            tmp_path,
            GOOD,
            row(invoice="C536379", quantity="-2"),
            row(invoice="C536379", sku="POST", quantity="-1"),
            row(invoice="536370"),
        )
    )
    (note,) = trace.credit_notes
    assert note.invoice == "C536379"
    assert note.customer == "17850"
    assert note.after == 1
    assert note.lines == [Line("85123A", 2, 255)]
    assert trace.skipped == {Skipped.CREDIT_NOTE: 2}
