"""`App` checks its `allow` and its services' attributes, and each app keeps its own rules."""

from copy import copy
from dataclasses import replace

import pytest
from pydantic import RootModel

from hazard_modes import HazardMode, check_refusal
from raytx import App, DatabaseService, DefiniteError, Flow, RateLimit, SerializableService, State
from raytx.testing import check_service, with_fakes
from raytx.testing.fakes import in_memory


class Till(DatabaseService):
    name = "till"

    def transact_ring(self, db, n: int) -> None: ...


class FakeTill(SerializableService):
    name = "till"

    def transact_ring(self, state: State, n: int) -> None: ...


async def sell(tx, n): ...


till = Till()
flow = Flow(name="sell", input=RootModel[int], run=sell, services=[till])


@pytest.mark.parametrize(
    ("field", "value", "words"),
    [
        ("allow", "stale_read", "must be a list"),
        ("allow", None, "must be a list"),
        ("allow", [3], "is not text"),
        ("allow", ["till.stale_reads"], "use stale_read"),
        ("allow", ["*"], "one of caught_mistake"),
        ("allow", ["tills.stale_read"], "name of a service; the app has till"),
        ("allow", [".stale_read"], "name of a service"),
        ("allow", ["sell.stale_read"], "name of a service"),
        ("allow", ["till.caught_mistake"], "name of a flow; the app has sell"),
        ("allow", ["sell.unread_refusal"], "the whole app"),
    ],
)
def test_an_invalid_value_is_named(field, value, words):
    with pytest.raises(DefiniteError, match=f"E_CONFIG: {field}: .*{words}"):
        App([till], [flow], **{field: value})


@pytest.mark.parametrize("mode", HazardMode)
@pytest.mark.parametrize(
    ("base", "attribute", "value"),
    [
        (Till, "transaction_isolation", "SERIALISABLE"),
        (Till, "transaction_isolation", 4),
        (Till, "workers", "4"),
        (Till, "queries_max", "8"),
        (Till, "refusals", [KeyError]),
        (Till, "refusals", {(KeyError, ValueError): "NO"}),
        (Till, "refusals", {409: "NO"}),
        (Till, "queries_max", 0),
        (Till, "settings_outlast_commits", "yes"),
        (Till, "frees_rows_in_outages", 1),
        (Till, "refusals", {KeyError: 7}),
        (Till, "rate_limit", RateLimit(calls_per_s=1)),
        (FakeTill, "rate_limit", 20),
    ],
)
def test_an_ignored_setting_is_refused_unless_it_is_allowed(mode, base, attribute, value):
    services = [type("Own", (base,), {attribute: value})()]
    name = "till.ignored_setting"
    if mode is not HazardMode.REFUSED:
        assert App(services, [], **mode.options(name)).services == services
        return
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION") as raised:
        App(services, [])
    check_refusal(name, raised.value.message, "(Own)", f"`{attribute}`")


def test_the_check_of_a_single_service_refuses_an_ignored_setting():
    service = type("Own", (FakeTill,), {"rate_limit": 20})()
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION") as raised:
        check_service(service, {"ring": [1]})
    check_refusal("till.ignored_setting", raised.value.message, "`rate_limit`")


def test_copies_keep_the_exceptions_that_still_apply():
    app = App([till], [flow], allow=["till.unstored_change", "sell.caught_mistake"])
    for one in (copy(app), replace(app, opening=[]), with_fakes(app, FakeTill())):
        assert list(one.allow) == app.allow
    assert in_memory(app).allow == ["sell.caught_mistake"]
