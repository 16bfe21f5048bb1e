import psycopg
import pytest
from pydantic import SecretStr

from raytx import DefiniteError, Web, WebService

SECRET = "whsec_" + "c2VjcmV0" * 4


class Stock(WebService):
    name = "stock"
    base_url = "http://stock.test/api/"
    secret = SECRET

    def transact_take(self, web: Web, sku: str) -> int:
        return web.post(["items", sku]).json()


def query_left(self, web: Web, sku: str) -> int: ...


async def transact_await(self, web: Web, sku: str) -> int: ...


def transact_sql(self, db: psycopg.Connection, sku: str) -> int: ...


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("query_left", query_left, "cannot read the app's tables"),
        ("audit", query_left, "cannot read the app's tables"),
        ("transact_take", transact_await, "write `def`"),
        ("transact_take", transact_sql, "`web: Web`"),
        ("engine", object(), "raytx_web.Join"),
        ("transaction_isolation", "SERIALIZABLE", "the app's own engine"),
        ("rate_limit", 5, "connections_max"),
        ("refusals", [409], "must map statuses"),
        ("refusals", {"409": "GONE"}, "from 400 to 499"),
        ("refusals", {503: "BUSY"}, "from 400 to 499"),
        ("refusals", {409: ""}, "invalid code"),
    ],
)
def test_a_wrong_definition_is_refused(name, value, words):
    with pytest.raises(DefiniteError, match=f"E_SERVICE_DEFINITION.*{name}.*{words}"):
        type("Wrong", (Stock,), {name: value})()


@pytest.mark.parametrize(
    ("name", "value", "words"),
    [
        ("base_url", None, "set RAYTX_STOCK_BASE_URL or `base_url`"),
        ("base_url", "stock.test", "invalid `base_url`"),
        ("base_url", "http://ann:t0ps3cret@stock.test", "without a login"),
        ("base_url", "http://stock.test?key=t0ps3cret", "or a query"),
        ("base_url", 80, "must be text"),
        ("secret", None, "set RAYTX_STOCK_SECRET or `secret`"),
        ("secret", "t0ps3cret", "whsec_"),
        ("secret", lambda: int("t0ps3cret"), "function raised ValueError"),
    ],
)
def test_a_wrong_setting_is_named_at_the_start_but_never_quoted(name, value, words):
    service = type("Wrong", (Stock,), {name: value})()
    with pytest.raises(DefiniteError, match=f"E_CONFIG.*'stock'.*{words}") as raised:
        service.check_settings()
    assert "t0ps3cret" not in str(raised.value)


def test_settings_come_from_arguments_functions_or_the_environment(monkeypatch):
    monkeypatch.setenv("RAYTX_STOCK_BASE_URL", "http://variable.test")
    monkeypatch.setenv("RAYTX_STOCK_SECRET", SECRET)
    services = (
        Stock(),
        Stock(base_url=lambda: "http://function.test", secret=SecretStr(SECRET)),
        type("Bare", (Stock,), {"base_url": None, "secret": None})(),
    )
    urls = ["http://stock.test/api", "http://function.test", "http://variable.test"]
    assert [service.endpoint().base_url for service in services] == urls
