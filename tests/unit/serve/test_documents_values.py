"""Numbers, results and messages on their way through the HTTP API."""

from __future__ import annotations

import errno
from decimal import Decimal

import pytest
from pydantic import BaseModel

from integration.shop import order
from raytx.app_code.user_code import describe_failure
from raytx.client.handle import Outcome, OutcomeKind
from raytx.client.json_forms import json_value
from raytx.definitions.definition import encode_plain
from raytx.errors import DefiniteError, ErrorCode, IndefiniteError
from raytx.serve import app as app_module
from raytx.serve.requests import INLINE_BYTES_MAX
from raytx.wire.messages import StepResult
from unit.serve import till
from unit.serve.api import COMMITTED, ID, OPEN_ORDER, ORDERS, caller

HEADERS = {"Idempotency-Key": "k", "Content-Type": "application/json"}


async def pay(client, body):
    return await caller(client).post("/v1/flows/pay/transactions", content=body, headers=HEADERS)


@pytest.mark.parametrize("padding", [0, INLINE_BYTES_MAX])
@pytest.mark.parametrize("amount", ["1.234567890123456789", "99999999999999.99", "19.90"])
async def test_numbers_keep_their_precision_and_results_use_their_models_json_form(amount, padding):
    answer = await pay(till.Client(), f'{{"amount": {amount}}}{" " * padding}')
    assert answer.json()["results"] == {"step": {"paidAmount": amount, "lasts": 60.0}}


@pytest.mark.parametrize("count", ["20000000000000000000", "1.0000000000000000001"])
async def test_a_number_that_would_lose_precision_is_refused_and_its_field_is_named(count):
    answer = await pay(till.Client(), f'{{"amount": 1, "count": {count}}}')
    assert answer.status_code == 422
    assert answer.json()["field"] == "count"


async def test_an_input_stored_without_trailing_zeros_by_an_old_release_still_matches():
    client = till.Client()
    client.submit("pay", {"amount": 19.9}, key="k")
    assert (await pay(client, '{"amount": 19.90}')).status_code == 201
    assert (await pay(client, '{"amount": 19.900000000000000001}')).status_code == 409


async def test_a_lookup_formats_the_result_with_the_model_of_its_saga(client):
    client.deployment.app = till.APP
    results = (StepResult("step", encode_plain(till.Refunded(amount=Decimal(5)))),)
    client.answer = Outcome(OPEN_ORDER.transaction, "", OutcomeKind.COMMITTED, encoded=results)
    answer = await caller(client).get(f"/v1/transactions/{OPEN_ORDER.transaction}")
    assert answer.json()["results"] == {"step": {"refundedAmount": "5", "lasts": 60.0}}


def test_a_result_loses_no_data_after_its_model_has_been_edited():
    stored = encode_plain({"amount": "5", "lasts": "PT60S", "removed": 1})
    assert json_value([till.Paid], stored) == {"paidAmount": "5", "lasts": 60.0, "removed": 1}
    assert json_value([till.Paid], encode_plain({"sum": 5})) == {"sum": 5}


def test_bytes_without_a_json_setting_stay_plain_data():
    class Signed(BaseModel):
        signature: bytes

    assert json_value([Signed], encode_plain({"signature": b"text"})) == {"signature": b"text"}


async def test_a_long_field_name_is_not_repeated(client):
    body = order() | {"n" * 100_000: 1}
    answer = await caller(client).post(ORDERS, json=body, headers=HEADERS)
    assert answer.status_code == 422
    assert answer.json()["field"].endswith("n... (100000 characters)")
    assert len(answer.content) < 1_000


def failure() -> str:
    try:
        return {"wholesale": "0.62"}["bug"]
    except KeyError as error:
        return describe_failure(error)


@pytest.mark.parametrize(
    "code", [ErrorCode.SERVICE_UNAVAILABLE, ErrorCode.TIMEOUT, ErrorCode.BUILDER_FAILED]
)
@pytest.mark.parametrize("message", [failure(), "OSError: no such file: '/srv/wholesale.py'"])
async def test_an_outcome_reveals_no_server_path_or_source_line(client, code, message):
    assert "wholesale" in message
    client.answer = Outcome(ID, "k", OutcomeKind.ABORTED, str(code), message)
    answer = await caller(client).get(f"/v1/transactions/{ID}")
    assert answer.json()["message"].endswith(f"`raytx show {ID}` has the details")
    assert "wholesale" not in answer.text
    assert ".py" not in answer.text


async def test_the_refusal_of_a_service_keeps_its_message(client):
    message = "order 2026/7, line 3, is short by 2"
    client.answer = Outcome(ID, "k", OutcomeKind.ABORTED, "OUT_OF_STOCK", message)
    assert (await caller(client).get(f"/v1/transactions/{ID}")).json()["message"] == message


@pytest.mark.parametrize(
    "error",
    [
        DefiniteError(ErrorCode.INVALID_INPUT, f"its business_key function raised {failure()}"),
        IndefiniteError(ErrorCode.UNREACHABLE, "the deployment on /srv/wholesale has ended"),
    ],
)
async def test_paths_and_source_lines_go_to_the_log_and_not_into_the_response(
    client, error, caplog
):
    client.answer = error
    answer = await caller(client).post(ORDERS, json=order(), headers=HEADERS)
    assert answer.json()["code"] == error.code
    assert "wholesale" not in answer.text
    assert "wholesale" in caplog.text


@pytest.mark.parametrize("path", [ORDERS, "/v1/transactions/cancel"])
@pytest.mark.parametrize("answers", [False, True])
@pytest.mark.parametrize(
    "error",
    [DefiniteError(ErrorCode.STORE_REFUSED, "unable to open"), OSError(errno.EMFILE, "too many")],
)
async def test_a_failed_read_of_the_log_never_gives_a_definite_error(
    client, monkeypatch, path, answers, error
):
    def read_log(_):
        if answers:
            client.handles[0].settle(COMMITTED, None)
        raise error

    client.answer = None
    monkeypatch.setattr(type(client.deployment.place), "read_log", read_log)
    monkeypatch.setattr(app_module, "ANSWER_S_MAX", 60 if answers else 0.05)
    answer = await caller(client).post(f"{path}?key=k&wait=0", json=order(), headers=HEADERS)
    expected = ("COMMITTED", "") if answers else (503, "E_UNREACHABLE")
    assert (answer.json()["status"], answer.json()["code"]) == expected
