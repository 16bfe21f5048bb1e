"""The code of the page about the model forms an app that does what the page says."""

import textwrap

import pytest

from manual import ROOT, blocks
from raytx.testing import given

pytestmark = pytest.mark.usefixtures("postgres_installed")
PAGE = (ROOT / "docs/tutorial/how-raytx-works.md").read_text()
SCHEMA = """
CREATE TABLE stock (sku text, count int, cents int);
INSERT INTO stock VALUES ('lamp', 1, 4000), ('piano', 0, 900000);
CREATE TABLE orders (id text);
"""
APP = """
from datetime import timedelta

from psycopg import Connection
from pydantic import BaseModel

from raytx import Abort, App, Call, DatabaseService, Event, Flow, Refused, Service, Tx
from raytx import repeatable
from raytx.testing import provider_books


class provider:
    def authorize(card, cents, reference, key):
        provider_books().hold(reference, key, amount=cents)

    def capture(reference, key):
        provider_books().capture(reference, key)

    def release(reference, key):
        provider_books().release(reference, key)

    def send(to, text, key):
        provider_books().state[key] = to


class Order(BaseModel):
    id: str = "o1"
    card: str = "visa"
    email: str = "ann"
    sku: str


class Store(DatabaseService):
    name = "store"
{query}{transact}{direct}

class Cards(Service):
    name = "cards"
{reserve}

class Mail(Service):
    name = "mail"
{perform}

store = Store()
cards = Cards()
mail = Mail()
approval = Event("approval", bool)
{flow}
app = App(flows=[buy])
"""
ROWS = "SELECT sum(count), (SELECT count(*) FROM orders) FROM stock"


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("model")
    flow, *handlers = blocks("py", PAGE)
    kinds = "query", "transact", "direct", "reserve", "perform"
    methods = (textwrap.indent(block, "    ") for block in handlers)
    source = APP.format(flow=flow, **dict(zip(kinds, methods, strict=True)))
    (folder / "model_page.py").write_text(source)
    (folder / "store.sql").write_text(SCHEMA)
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield given("model_page:app", schema=folder / "store.sql")


def test_a_commit_makes_every_step_final(shop):
    ended = shop.submitted("buy", {"sku": "lamp"}).signalled("approval", True).expect("COMMITTED")
    assert ended.database("store").execute(ROWS).fetchone() == (0, 1)
    assert ended.captured("cards") == 4_000
    assert list(ended.provider_books("mail").state.values()) == ["ann"]


@pytest.mark.parametrize(
    ("sku", "approved", "code"), [("lamp", False, "REJECTED"), ("piano", True, "OUT_OF_STOCK")]
)
def test_an_abort_undoes_every_step(shop, sku, approved, code):
    order = shop.submitted("buy", {"sku": sku}).signalled("approval", approved)
    ended = order.expect("ABORTED", code, open="ROLLED_BACK", charge="ROLLED_BACK")
    assert ended.database("store").execute(ROWS).fetchone() == (1, 0)
    assert ended.provider_books("mail").state == {}


def test_the_defaults_release_an_authorization_that_arrives_after_the_deadline(shop):
    late = shop.submitted("buy", {"sku": "lamp"}).provider("cards", "late", after_ms=45_000)
    ended = late.expect("ABORTED", "E_TIMEOUT", charge="ROLLED_BACK")
    assert [hold.state for hold in ended.provider_books("cards").holds.values()] == ["released"]
