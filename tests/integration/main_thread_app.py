"""An app whose import needs the main thread, and runs event loops."""

from __future__ import annotations

import asyncio
import os
import signal

from pydantic import BaseModel

from raytx import App, Call, Saga, Service, Step

if os.environ.get("EXIT_IN_WORKERS") and os.environ.get("RAY_RAYLET_PID"):
    os._exit(1)
signal.signal(signal.SIGUSR2, signal.SIG_IGN)
GREETING = asyncio.run(asyncio.sleep(0, "hello"))


class Text(BaseModel):
    text: str = ""


class Greeter(Service):
    name = "greeter"

    def __init__(self) -> None:
        super().__init__()
        signal.signal(signal.SIGUSR2, signal.SIG_IGN)
        self.loop = asyncio.get_event_loop()
        self.whom = self.loop.run_until_complete(asyncio.sleep(0, "world"))

    async def prepare_greet(self, call: Call, request: Text) -> Text:
        return Text(text=f"{GREETING} {self.whom} {asyncio.get_running_loop() is self.loop}")

    async def commit_greet(self, call: Call, request: Text, result: Text) -> None: ...

    async def rollback_greet(self, call: Call, request: Text, result: Text | None) -> None: ...


step = Step(name="greet", service="greeter", request=lambda _: Text(), compensation="undo")
app = App([Greeter()], [Saga(name="greet", input=Text, steps=[step])])
