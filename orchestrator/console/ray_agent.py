"""The console's process that is attached to Ray: it samples the actors and runs operator actions.

A process that is attached to Ray ends with the Ray head, and the pages must not. So the agent is a
process of its own. It ends with the console, since the kernel then closes the socket between them.
"""

from __future__ import annotations

import os
import signal
import socket
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import TYPE_CHECKING, Any

import msgspec

from raytx.orchestrator.admin.operator import Operator
from raytx.orchestrator.client.client import Client
from raytx.orchestrator.console.channel import Channel
from raytx.orchestrator.deploy.attachment import attach
from raytx.orchestrator.errors import DefiniteError, ErrorCode, RaytxError

if TYPE_CHECKING:
    from raytx.orchestrator.deploy.attachment import Deployment

SAMPLE_S = 1.0
# For the slowest actor's answer
STATUS_S_MAX = 3.0
ACTIONS = ("retry", "cancel", "resolve", "pause", "resume")
_CONCURRENT_ACTIONS = 4


def main(data: str, descriptor: int) -> None:
    """Attach to the deployment of a data directory and serve the console until it disconnects.

    Args:
        data: the data directory.
        descriptor: of the socket to the console.
    """
    # Ctrl-C ends the console, which then closes the socket
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    channel = Channel(socket.socket(fileno=descriptor))
    try:
        client = Client(attach(data))
    except RaytxError as error:
        _send(channel, {"kind": "failed", **_plain(error)})
        sys.exit(1)
    _send(channel, {"kind": "attached", "run": client.deployment.run})
    threading.Thread(target=_sample, args=(client.deployment, channel), daemon=True).start()
    with ThreadPoolExecutor(_CONCURRENT_ACTIONS) as pool:
        for message in channel:
            pool.submit(_answer, client, channel, message)
        # An orderly exit would wait for actions that nobody waits for any more, and for Ray
        os._exit(0)


def run_action(client: Client, action: str, arguments: dict[str, Any]) -> Any:
    """Run an operator action.

    Args:
        client: of the deployment.
        action: one of `ACTIONS`.
        arguments: of the method of `Operator` that has this name; `transactions` comes first.

    Returns:
        Plain data.

    Raises:
        DefiniteError: E_INVALID_INPUT, or the action's own.
        IndefiniteError: the action's own.
    """
    if action not in ACTIONS:
        raise DefiniteError(
            ErrorCode.INVALID_INPUT,
            f"action: there is no {action!r}; choose one of {', '.join(ACTIONS)}",
        )
    selection = [arguments.pop("transactions")] if "transactions" in arguments else []
    value = getattr(Operator(client), action)(*selection, **arguments)
    return msgspec.to_builtins(value, enc_hook=str)


def _answer(client: Client, channel: Channel, message: dict[str, Any]) -> None:
    answer = {"kind": "answer", "number": message["number"]}
    try:
        value = run_action(client, message["action"], message["arguments"])
    except RaytxError as error:
        _send(channel, {**answer, "error": _plain(error)})
    except Exception as error:
        # A bug; without an answer the console would wait until its timeout
        text = f"{type(error).__name__}: {error}"
        _send(channel, {**answer, "error": {"code": "", "message": text, "definite": False}})
        raise
    else:
        _send(channel, {**answer, "value": value})


def _sample(deployment: Deployment, channel: Channel) -> None:
    # Never set: the thread ends with the process
    pause = threading.Event()
    while True:
        began_s = time.monotonic()
        statuses = deployment.statuses(STATUS_S_MAX)
        _send(
            channel, {"kind": "sample", "at_ms": time.time_ns() // 1_000_000, "statuses": statuses}
        )
        pause.wait(max(SAMPLE_S - (time.monotonic() - began_s), 0.0))


def _send(channel: Channel, message: dict[str, Any]) -> None:
    # The console has ended, which `main` notices when it reads
    with suppress(OSError):
        channel.send(message)


def _plain(error: RaytxError) -> dict[str, Any]:
    return {
        "code": str(error.code),
        "message": error.message,
        "definite": isinstance(error, DefiniteError),
    }


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
