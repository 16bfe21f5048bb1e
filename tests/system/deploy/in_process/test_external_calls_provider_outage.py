"""`raytx status` and the metrics show the outage of a provider."""

import threading

from pydantic import BaseModel

from polling import until
from raytx import App, Call, Saga, Service, Settings, Step, connect
from raytx.telemetry.metrics import total
from release.reading import raytx

outage = threading.Event()


class Charge(BaseModel):
    amount: int = 1


class Cards(Service):
    name = "cards"

    async def prepare_charge(self, call: Call, request: Charge) -> Charge:
        if outage.is_set():
            raise ConnectionError("no route")
        return request

    async def commit_charge(self, call: Call, request: Charge, result: Charge) -> None: ...

    async def rollback_charge(self, call: Call, request: Charge, result: Charge | None) -> None: ...


step = Step(name="charge", service="cards", request=lambda c: c.input, compensation="void")
app = App(services=[Cards()], flows=[Saga(name="pay", input=Charge, steps=[step])])


def test_status_reports_the_open_breaker_of_a_provider_until_it_closes(tmp_path):
    data = tmp_path / "data"
    settings = Settings(breaker_failures=3)

    def problems() -> list[str]:
        return [one["what"] for one in raytx(data, "status")["advice"] if one["severity"] == "bad"]

    outage.set()
    with connect(data, app=app, settings=settings, in_process=True) as client:
        handles = [client.submit("pay", Charge(), deadline_ms=600_000) for _ in range(3)]
        until(problems)
        (problem,) = problems()
        assert problem.startswith("cards has been down for ")
        assert "the provider of cards is not responding: ConnectionError" in problem
        assert max(breaker_values(client)) > 0
        outage.clear()
        assert all(handle.outcome().committed for handle in handles)
        assert problems() == []
        assert max(breaker_values(client)) == 0


def breaker_values(client) -> list[float]:
    return [total(one["figures"], "breaker") for one in client.deployment.statuses()]
