"""Handlers run on the loop to which their module-level asyncio clients are bound."""

import pytest

from system.deploy.in_process.inn import run_script

PROGRAM = """
import asyncio, raytx, raytx.testing
asyncio.set_event_loop(asyncio.new_event_loop())
class Line:
    def __init__(self):
        self.loop = asyncio.get_event_loop()
    async def ring(self):
        await self.loop.run_in_executor(None, __import__("time").sleep, 0.01)
class Desk(Service):
    name = "desk"
    async def prepare_ring(self, call: Call, request: Stay) -> Stay:
        await self.line().ring()
        return request
    async def commit_ring(self, call: Call, request: Stay, result: Stay) -> None: ...
    async def rollback_ring(self, call: Call, request: Stay, result: Stay | None) -> None: ...
class Front(Desk):
    def line(self):
        return lines["front"]
class Back(Desk):
    def __init__(self):
        self.name, self.own = "back", Line()
        super().__init__()
    def line(self):
        return self.own
async def ring(tx, stay):
    await tx.gather(tx.step("desk.ring", stay), tx.step("back.ring", stay))
desks = [Front(), Back()]
lines = {"front": Line()}
app = App(desks, [raytx.Flow(name="ring", input=Stay, run=ring, services=desks)])
def order():
    with connect("data", app=app, in_process=True) as client:
        print(client.submit("ring", {"room": "R1"}).outcome(60).committed)
async def main():
    order()
raytx.testing.ServiceBench(desks[0]).prepare("t", "ring", {"room": "R1"})
"""


@pytest.mark.parametrize("call", ["order()", "asyncio.run(main())"])
def test_clients_of_a_module_and_of_a_constructor_work_in_one_app(tmp_path, call):
    assert run_script(tmp_path, f"{PROGRAM}{call}\n{call}\n").stdout == "True\nTrue\n"
