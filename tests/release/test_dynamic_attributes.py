"""A service of 0.6.0 may answer every unknown attribute, for example from its configuration."""

from pydantic import BaseModel

from polling import WAIT_S
from raytx import App, Flow, SerializableService, State, Tx, connect


class Visit(BaseModel):
    page: str


class Configured(SerializableService):
    name = "visits"

    def __getattr__(self, name):
        return None

    def transact_count(self, state: State, visit: Visit) -> None:
        state.add(visit.page, 1)


async def count(tx: Tx, visit: Visit) -> None:
    await tx.step("visits.count", visit)


def test_a_service_whose_getattr_returns_none_commits(tmp_path):
    services = [Configured()]
    flow = Flow(name="count", input=Visit, run=count, services=services)
    with connect(tmp_path / "data", app=App(services, [flow]), in_process=True) as client:
        assert client.submit(flow, Visit(page="home")).outcome(WAIT_S).committed
