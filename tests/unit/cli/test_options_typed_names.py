"""Commands accept ids, keys and names as people type them, and suggest similar ones."""

# ruff: noqa: F811 - the tests take imported fixtures

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest

from raytx.actors.shop import app as shop
from raytx.cli.lifecycle import parse_settings
from raytx.deploy.supervisor.deployment import start_deployment
from raytx.errors import DefiniteError
from raytx.orchestrator.transaction_log.names import (
    Names,
    correct_names,
    names_of,
    unknown_code_hint,
)
from raytx.orchestrator.transaction_log.reader import LogReader, TransactionQuery
from raytx.storage.data_directory import DataDirectory
from system.deploy.small_deployment import APP
from unit.cli.options_typed_names_fixtures import (
    IDS,
    UUID,
    data,  # noqa: F401 - a fixture
    run,
)


@pytest.fixture
def log(data: Path):
    with closing(LogReader(DataDirectory(data).read_log())) as found:
        yield found


@pytest.mark.parametrize(
    ("text", "number"),
    [
        (IDS[3], 3),
        (IDS[3].upper(), 3),
        (f" {IDS[3]}\n", 3),
        (IDS[2][:12], 2),
        (IDS[5].upper()[:30] + IDS[5][30:], 5),
        ("first", 0),
        (UUID, 1),
        ("order-2", 1),
        ("Jo\u0308rg-1", 2),
        ("Jörg-1", 2),
        ("Café", 2),
        ("01956abc", 3),
        ("again-2", 5),
    ],
)
def test_a_transaction_can_be_found_by_an_id_prefix_or_a_key(
    log: LogReader, text: str, number: int
) -> None:
    assert log.identify(text) == IDS[number]


@pytest.mark.parametrize(
    ("text", "code"),
    [
        (IDS[0][:12], "E_INVALID_INPUT"),
        ("order-5", "E_INVALID_INPUT"),
        ("ffff", "E_UNKNOWN"),
        ("order-", "E_UNKNOWN"),
        ("", "E_UNKNOWN"),
        ("caf\udce9", "E_UNKNOWN"),
        (IDS[0][:3], "E_UNKNOWN"),
        ("FIRST", "E_UNKNOWN"),
    ],
)
def test_a_name_that_matches_no_or_several_transactions_is_reported(
    log: LogReader, text: str, code: str
) -> None:
    with pytest.raises(DefiniteError) as caught:
        log.identify(text)
    assert caught.value.code == code


@pytest.mark.parametrize(
    ("typed", "found"),
    [
        ({"flow": "PLACE_ORDER"}, {"flow": "place_order"}),
        ({"flow": " Return_Items "}, {"flow": "return_items"}),
        ({"service": "Payment"}, {"service": "payment"}),
        ({"service": "inventory"}, {"service": "inventory"}),
        ({"code": "out_of_stock"}, {"code": "OUT_OF_STOCK"}),
        ({"code": "POOR"}, {"code": "POOR"}),
        ({}, {}),
    ],
)
def test_names_are_found_in_any_letter_case(
    log: LogReader, typed: dict[str, str], found: dict[str, str]
) -> None:
    assert correct_names(
        TransactionQuery(**typed), log, lambda: names_of(shop)
    ) == TransactionQuery(**found)


@pytest.mark.parametrize(
    ("typed", "told"),
    [
        ({"service": "payments"}, "did you mean payment?"),
        ({"service": "warehouse"}, "there are inventory, notification"),
        ({"flow": "placeorder"}, "did you mean place_order?"),
        ({"flow": "return"}, "return_items"),
        ({"flow": "trip"}, "there are open_books"),
        ({"flow": "place-order"}, "did you mean place_order?"),
    ],
)
def test_unknown_names_are_refused_with_suggestions(
    log: LogReader, typed: dict[str, str], told: str
) -> None:
    with pytest.raises(
        DefiniteError, match=r"E_INVALID_INPUT: (flow|service): there is no "
    ) as caught:
        correct_names(TransactionQuery(**typed), log, lambda: names_of(shop))
    assert told in caught.value.message


def test_without_the_app_any_name_is_accepted(log: LogReader) -> None:
    assert (
        correct_names(TransactionQuery(flow="trip"), log, lambda: Names(None, None)).flow == "trip"
    )


def test_an_unused_code_is_reported_with_suggestions(log: LogReader) -> None:
    assert unknown_code_hint("OUT_OF_STOCK", log) == ""
    assert "did you mean OUT_OF_STOCK?" in unknown_code_hint("OUT_OF_STOK", log)
    assert "there are OUT_OF_STOCK" in unknown_code_hint("BROKE", log)


def test_the_code_of_a_parked_step_is_recognized(log: LogReader) -> None:
    assert unknown_code_hint("STUCK", log) == ""
    assert "did you mean STUCK?" in unknown_code_hint("STUK", log)


def test_show_accepts_a_business_key_and_lists_the_ids_if_several_have_it(data: Path) -> None:
    assert IDS[1] in run("show", "order-2", "--data", data).stdout
    refused = run("show", "order-5", "--data", data)
    assert refused.exit_code
    assert f"{IDS[5]}, {IDS[4]}" in " ".join(refused.stderr.split())


def test_commands_take_the_data_directory_from_the_environment(data: Path) -> None:
    assert IDS[0] in run("list", "--code", "Out_Of_Stock", RAYTX_DATA=str(data)).stdout
    assert run("list", "--code", "POOR", RAYTX_DATA=str(data)).stderr.startswith(
        "raytx: no transaction has the code 'POOR'"
    )
    assert run("acts", IDS[2][:12], RAYTX_DATA=str(data)).exit_code == 0
    assert "RAYTX_DATA" in run("list", "-h").stdout


@pytest.mark.parametrize(
    ("services", "told"),
    [
        (["Shipping"], "'Shipping' in this app; did you mean shipping?"),
        (["notifications"], "'notifications' in this app; did you mean notification?"),
        (["service-inventory"], "'service-inventory' in this app; did you mean inventory?"),
        (["log"], "'log' in this app; there are inventory, notification, payment, shipping"),
        (["payment", "open_books"], "'open_books' in this app; there are inventory"),
    ],
)
def test_simulated_failures_of_an_unknown_service_are_refused_before_the_start(
    tmp_path: Path, services: list[str], told: str
) -> None:
    faults = {name: {"decline": 0.5} for name in services}
    # The path is a file instead of a directory, so no deployment can start.
    (tmp_path / "file").touch()
    with pytest.raises(DefiniteError, match="E_CONFIG: faults: service: there is no ") as caught:
        start_deployment(tmp_path / "file", APP, parse_settings([], {}, faults=faults))
    assert told in caught.value.message
