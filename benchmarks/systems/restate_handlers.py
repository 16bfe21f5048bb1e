"""The Python process that Restate's server calls. Its argument is the port to listen on.

Each operation is a journaled step of one handler, which is quicker than a handler for each service.
"""

import sys
from collections.abc import Awaitable
from typing import Any

import restate
import uvloop
from hypercorn.asyncio import serve
from hypercorn.config import Config
from restate.serde import JsonSerde

from benchmarks.systems import rival_shop

_UNLIMITED = 2**31 - 1
_AS_JSON = restate.RunOptions(serde=JsonSerde())

shop = rival_shop.LocalShop()
service = restate.Service("Shop")


@service.handler()
async def place_order(context: restate.Context, request: dict[str, Any]) -> str:
    def start(name: str, *arguments: Any) -> Awaitable[Any]:
        return context.run_typed(name, shop.operations[name], _AS_JSON, *arguments)

    return await rival_shop.place_order(start, request["key"], request["input"])


@service.handler()
async def open_books(_: restate.Context, request: dict[str, Any]) -> str:
    return await shop.open_books(request["key"], request["input"])


@service.handler()
async def adds_up(_: restate.Context, orders: int) -> bool:
    return shop.adds_up(orders)


def main(port: str) -> None:
    config = Config()
    config.bind = [f"127.0.0.1:{port}"]
    config.loglevel = "ERROR"
    # Restate's manual recommends these settings for production.
    config.h2_max_concurrent_streams = _UNLIMITED
    config.keep_alive_max_requests = _UNLIMITED
    config.keep_alive_timeout = _UNLIMITED
    uvloop.run(serve(restate.app(services=[service]), config))


if __name__ == "__main__":
    main(*sys.argv[1:])
