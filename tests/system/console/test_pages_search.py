"""Support finds a customer's orders, and sees what they returned."""

import json
import re
from html import unescape

import httpx2
import pytest
from pydantic import BaseModel
from typer.testing import CliRunner

from polling import WAIT_S
from raytx import Abort, App, Flow, Tx, connect
from raytx.cli.main import cli
from raytx.console.security import Access
from raytx.serve import Token, create_app
from unit.console.site import HOSTILE, ConsoleSite
from unit.serve.api import URL

ORDERS = {"o1": ("A-1", "ann"), "o2": ("A-1", "ann"), "o3": ("o1", "bob"), "o4": ("B-2", "a=b")}


class Order(BaseModel):
    number: str
    customer: str


async def place(tx: Tx, order: Order) -> dict[str, str]:
    if order.customer == "bob":
        raise Abort("BLOCKED")
    note = "x" * 5_000 if order.number == "B-2" else HOSTILE
    return {"invoice": f"INV-{order.number}", "password": "hunter2", "note": note}


flow = Flow(
    name="place",
    input=Order,
    run=place,
    services=[],
    business_key=lambda order: order.number,
    labels=lambda order: {"customer": order.customer},
)
app = App(services=[], flows=[flow])


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    with connect(tmp_path_factory.mktemp("data"), app=app, in_process=True) as found:
        for key, (number, customer) in ORDERS.items():
            found.submit(flow, Order(number=number, customer=customer), key=key).outcome(WAIT_S)
        yield found


def get(client, path, **parameters):
    return ConsoleSite(client.deployment.place, Access(), "").browser().get(path, params=parameters)


@pytest.mark.parametrize(
    ("text", "keys"),
    [
        ("o1", {"o1", "o3"}),
        ("o2", {"o2"}),
        ("A-1", {"o1", "o2"}),
        (" ann ", {"o1", "o2"}),
        ("customer=bob", {"o3"}),
        ("a=b", {"o4"}),
        ("an", set()),
        ("a\x00", set()),
    ],
)
def test_the_search_finds_keys_business_keys_and_labels(client, text, keys):
    answer = get(client, "/search", text=text)
    ids = set(re.findall(r"/transactions/(\w{32})", answer.headers.get("location", answer.text)))
    assert {one.key for one in client.transactions().answer() if one.transaction in ids} == keys
    status_by_count = {0: 404, 1: 303, 2: 200}
    assert answer.status_code == status_by_count[len(keys)]


def test_a_search_with_many_matches_links_to_all_of_them(client, monkeypatch):
    monkeypatch.setattr("raytx.console.search.MATCHES_MAX", 1)
    answer = get(client, "/search", text="ann")
    assert 'href="/transactions?label=customer%3Dann"' in answer.text


def test_the_console_and_the_command_list_values_without_secrets(client):
    words = ["list", "--data", str(client.deployment.data_dir)]
    page = get(client, "/transactions").text
    plain = CliRunner().invoke(cli, [*words, "--json"])
    assert "<script>alert" not in page
    for text in (unescape(page), CliRunner().invoke(cli, words).stdout, plain.stdout):
        assert '"invoice": "INV-A-1"' in text
        assert "hunter2" not in text
    values = {one["key"]: one["value"] for one in json.loads(plain.stdout)["transactions"]}
    assert values["o3"] is None
    assert re.fullmatch(r"5\d{3} bytes", values["o4"])


@pytest.mark.parametrize(("look_up", "keys"), [(["place"], {"o1", "o2"}), ([], set())])
async def test_the_http_api_lists_small_values_to_callers_who_may_look_up(client, look_up, keys):
    token = Token(name="desk", secret="s" * 32, search=["*"], look_up=look_up)
    transport = httpx2.ASGITransport(create_app(client, tokens=[token]))
    headers = {"Authorization": f"Bearer {'s' * 32}"}
    http = httpx2.AsyncClient(transport=transport, base_url=URL, headers=headers)
    listed = (await http.get("/v1/transactions/search")).json()["transactions"]
    values = {one["key"]: one["value"]["invoice"] for one in listed if "value" in one}
    assert len(listed) == 4
    assert values == dict.fromkeys(keys, "INV-A-1")
