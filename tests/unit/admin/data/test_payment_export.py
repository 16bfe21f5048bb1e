"""Exports in the shapes of several providers' dashboards give each reference's true state."""

import pytest

from raytx import DefiniteError
from raytx.admin.data.payment_export import Column, ExportFile, ExportFormat, read_export
from raytx.admin.data.payment_rows import PaymentState

A = f"{'a' * 32}-charge"
B = f"{'b' * 32}-charge.2.r1"
DESCRIPTION = ExportFormat(columns=[(Column.REFERENCE, "Description")])


@pytest.fixture
def read(tmp_path):
    def read_texts(*texts, form=DESCRIPTION, encoding="utf-8"):
        files = [ExportFile("cards", tmp_path / f"{number}.csv") for number in range(len(texts))]
        for file, text in zip(files, texts, strict=True):
            file.path.write_bytes(text.encode(encoding))
        return {one.reference: one.state for one in read_export(files, form).payments}

    return read_texts


@pytest.mark.parametrize(
    ("refunded", "status", "state"),
    [
        ("0.00", "Paid", "paid"),
        ("", "requires_payment_method", "unpaid"),
        ('"1,200.00"', "Refunded", "refunded"),
        ('"1,200.00"', "Paid", "refunded"),
        ("40.00", "Paid", "unclear"),
        ("40.00", "Refunded", "unclear"),
        ("0.00", "canceled", "refunded"),
        ("0.00", "Pending", "unclear"),
    ],
)
def test_a_refund_may_be_an_amount_in_the_row_of_its_payment(read, refunded, status, state):
    header = "id,Amount,Amount Refunded,Description,Status"
    assert read(f'{header}\nch_1,"1,200.00",{refunded},{A},{status}\n') == {A: state}


@pytest.mark.parametrize(
    ("rows", "state"),
    [
        ([("Received", 30), ("Authorised", 30)], "unpaid"),
        ([("Authorised", 30), ("SentForSettle", 30), ("Settled", 30)], "paid"),
        ([("Settled", 30), ("SentForRefund", 30), ("Refunded", 30)], "refunded"),
        ([("Settled", 30), ("SentForRefund", 15), ("Refunded", 15)], "unclear"),
        ([("Cancelled", 30), ("Authorised", 30)], "refunded"),
        ([("Settled", 30), ("Cancelled", -30)], "unclear"),
    ],
)
def test_a_payment_may_have_a_row_for_each_stage(read, rows, state):
    lines = [f"{A},{status},{amount}\n" for status, amount in rows]
    text = "".join(("Merchant Reference,Record Type,Main Amount\n", *lines))
    assert read(text, form=ExportFormat()) == {A: state}


@pytest.mark.parametrize(("amount", "state"), [("Gross", "refunded"), ("Brutto", "unclear")])
def test_a_completed_refund_in_a_row_of_its_own_is_never_a_payment(read, amount, state):
    text = (
        f'\ufeff"Type", "Status", "{amount}", "Description", \r\n'
        f'"Payment","Completed","30.00","{A}",\r\n"Refund","Completed","-30.00","{A}",\r\n'
    )
    assert read(text) == {A: state}


@pytest.mark.parametrize("kind", ["Payment Hold", "General Currency Conversion"])
def test_a_negative_row_of_another_type_is_no_refund(read, kind):
    text = f"Description,Type,Status,Gross\n{A},Payment,Completed,30\n{A},{kind},Completed,-30\n"
    assert read(text) == {A: "unclear"}


@pytest.mark.parametrize("refund", [f"{A},Completed,-30", f"{A}-rollback-0a1b2c3d,Completed,30"])
def test_one_refund_does_not_undo_two_payments_with_identical_rows(read, refund):
    header = "Description,Status,Amount\n"
    payment = f"{A},Completed,30\n"
    assert read(f"{header}{payment}{refund}\n") == {A: "refunded"}
    assert read(f"{header}{payment}{payment}") == {A: "paid"}
    assert read(f"{header}{payment}{payment}{refund}\n") == {A: "unclear"}
    assert read(f"{header}{payment}{refund}\n", f"{header}{payment}{payment}") == {A: "unclear"}


def test_refunds_may_be_in_a_second_file_and_files_may_overlap(read):
    payments = f"Description,Status\n{A}-prepare,succeeded\n{B}-prepare,succeeded\n"
    refunds = f"Description,Status\n{A}-rollback-0a1b2c3d,succeeded\n"
    assert read(payments + payments, payments, refunds) == {A: "refunded", B: "paid"}


@pytest.mark.parametrize(
    ("second", "state"),
    [
        (f"Refund,Description,Status\nre_1,{A},succeeded\n", "unclear"),
        (f"id,Description,Status\nre_1,{A},Settled\n", "unclear"),
        (f"id,Description,Status\nch_1,{A},SentForSettle\n", "paid"),
    ],
)
def test_a_successful_row_in_a_second_file_may_be_a_refund(read, second, state):
    assert read(f"id,Description,Status\nch_1,{A},Settled\n", second) == {A: state}


@pytest.mark.parametrize(
    ("text", "state"),
    [
        ("Status,Amount,Refunded Amount\nPaid,30,0", "paid"),
        ("Status,Amount,Refunded Amount\nPaid,30,30", "refunded"),
        ("Status,Amount,Refunded Amount\nPaid,30,5", "unclear"),
        ("Status,Amount Refunded\nPaid,5", "unclear"),
        ("Status,Amount,Total refunds\nPaid,30,0.00 EUR", "paid"),
        ("Status,Amount,Total refunds\nPaid,30,5.00 EUR", "unclear"),
        ("Status,Amount,Total refunds\nRefunded,30,5.00", "unclear"),
        ("Status,isReversed\nPaid,false", "paid"),
        ("Status,isReversed\nPaid,true", "unclear"),
        ("Status,Charge-back Amount\nPaid,-30", "unclear"),
        ("Status,TransactionType\nSettled,credit", "unclear"),
        ("Status,Kind\nSettled,PAYMENT_REVERSAL", "unclear"),
        ("Status,Card Type\nSettled,credit", "paid"),
        ("Status,Type,Amount\nCompleted,Payment,30\nCompleted,Chargeback,-30", "unclear"),
        ("Status,Card Transaction Type\nSettled,Refund", "unclear"),
        ("Status,Source Type\nSettled,chargeback", "unclear"),
        ("Status,Operation\nSettled,refund", "unclear"),
        ("Status,Type\nCompleted,Void", "unclear"),
        ("Status,Type\nSettled,Sale\nCaptured,Return", "unclear"),
    ],
)
def test_no_sign_of_a_refund_is_ignored(read, text, state):
    header, *rows = text.splitlines()
    lines = [f"Description,{header}", *(f"{A},{row}" for row in rows), ""]
    assert read("\n".join(lines)) == {A: state}


@pytest.mark.parametrize(
    ("rows", "state"),
    [
        (["Booked,30"], "paid"),
        (["Booked,30", "Settled,30"], "unclear"),
        (["Booked,30", "Authorised,30"], "unclear"),
        (["Booked,30", "Booked,-30"], "refunded"),
        (["Booked,30", "Booked,-5"], "unclear"),
        (["Settled,30", "Returned,30"], "unclear"),
        (["Settled,30", "Returned,-30"], "refunded"),
        (["Settled,30", "Lapsed,30"], "unclear"),
        (["Credited,30"], "unclear"),
        (["Paid,30", "Completed,30"], "unclear"),
        (["Settled,", "Refunded,"], "unclear"),
        (["Settled,30", "Refunded,"], "unclear"),
        (["Refunded,-5"], "unclear"),
        (["Refunded,30", "Completed,-30"], "refunded"),
        (["Refunded,30", "Completed,-5"], "unclear"),
        (["Authorised,30", "Refunded,5"], "unclear"),
        (["Authorised,30", "Refunded,30"], "refunded"),
        (["SentForRefund,5", "Refunded,5"], "unclear"),
        (["Refunded,30", "Refunded,5"], "unclear"),
        (["Failed,30", "Refunded,30"], "refunded"),
    ],
)
def test_rows_are_combined_only_by_their_signs_or_as_known_stages(read, rows, state):
    words = {"Booked": "paid", "Credited": "paid", "Returned": "refunded", "Lapsed": "unpaid"}
    form = ExportFormat(statuses=[(word, PaymentState(one)) for word, one in words.items()])
    text = "".join(("Reference,Status,Amount\n", *(f"{A},{row}\n" for row in rows)))
    assert read(text, form=form) == {A: state}


@pytest.mark.parametrize("before", ["1042", "Invoice", "order_", "#7 ", f"{'c' * 32}-"])
def test_text_may_touch_the_beginning_of_a_reference(read, before):
    assert read(f"Description,Status\n{before}{A},Paid\n") == {A: "paid"}


def test_a_bank_may_write_a_reference_in_capitals(read):
    assert read(f"Description,Status\n{B.upper()},Paid\n") == {B: "paid"}


def test_a_local_export_needs_only_its_names(read):
    text = (
        "Kontoauszug für März\n\nZweck;Zustand;Betrag\n"
        f'"Bestellung ""7""; {A.upper()[:32]}-charge.";Gebucht;1.200,50\nAuszahlung;?;-5\n'
    )
    names = [(Column.REFERENCE, "zweck"), (Column.STATUS, "Zustand"), (Column.AMOUNT, "Betrag")]
    form = ExportFormat(columns=names, statuses=[("gebucht", PaymentState.PAID)])
    assert read(text, form=form, encoding="cp1252") == {A: "paid"}


def test_a_file_without_statuses_may_be_stated_to_list_only_payments(read):
    form = ExportFormat(statuses=[("", PaymentState.PAID)])
    assert read(f"reference\n{A}\n", form=form) == {A: "paid"}


def test_a_reference_without_its_step_is_unclear(read):
    assert read(f"Description,Status\n{A[:32]},Paid\n") == {A[:32]: "unclear"}


def test_a_file_may_have_only_a_header(read):
    assert read("Description,Status\n") == {}


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("", "the file is empty"),
        ("id,Status\n1,Paid\n", "--column reference=NAME; the columns are 'id', 'Status'"),
        (f"Description\n{A}\n", "--column status=NAME"),
        (f"Reference,Status\n{A},Paid\n", "no file has the column 'Description'"),
        (f"Description,Status,Record Type\n{A},Paid,x\n", "'Status' and 'Record Type'"),
        (f"Description,Status\n{A},Chargeback\n", "'Chargeback' (line 2)"),
        (f"Description,Status\n{'c' * 38},Paid\n", "no row has a call.reference"),
        (f"Description,Status\n{A},Paid\n{B}", "line 3: 1 cells"),
        (f"Description,Status\n{A} {B},Paid\n", "line 2 has several references"),
        (f"Description,Status\n{A}_{B},Paid\n", "line 2 has several references"),
        (f"Description,Status,Amount\n{A},Paid,(30)\n", "'(30)' is not an amount"),
        (f"Description;Status;Amount\n{A};Paid;1.200\n", "--decimal"),
    ],
)
def test_a_file_that_could_be_misread_is_refused_with_the_cause(read, text, cause):
    with pytest.raises(DefiniteError) as raised:
        read(text)
    assert cause in raised.value.message
