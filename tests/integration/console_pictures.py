"""Screenshots of the console at 1280 and 390 px, and of `raytx top` while a service is down.

    PYTHONPATH=.:tests python -m integration.console_pictures --out build/pictures

The apps are the manual's marketplace, letters that cannot be delivered, and a shop under load
whose payment service is stopped. The manual keeps only the pictures that its pages show.
"""

from __future__ import annotations

import io
import os
import re
import signal
import subprocess
import sys
import tempfile
import termios
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import Annotated, Any

import typer
from rich.console import Console
from rich.text import Text

from integration.console_browser import DESK, PHONE, opened_page, running_browser, running_console
from manual import ROOT
from polling import WAIT_S
from raytx import Settings, connect
from raytx.orchestrator.transaction_log.queries import TransactionQuery
from raytx.orchestrator.transaction_log.reader import LogReader
from raytx.storage.data_directory import DataDirectory
from signals import send_signal

WIDTHS = {"": DESK, "-phone": PHONE}
ABOVE_THE_STEPS = {"x": 0, "y": 0, "width": DESK["width"], "height": 570}
LETTERS = 6
# The terminal's size in rows and columns.
TERMINAL_SIZE = (40, 124)
QUICK = Settings(in_doubt_after_ms=2_000)


def main(
    out: Annotated[Path, typer.Option(help="Directory for the PNGs.")],
    rate: Annotated[int, typer.Option(min=1, help="Orders a second.")] = 50,
    seconds: Annotated[
        int,
        typer.Option(min=20, help="Of load; the payment service is stopped for the last third."),
    ] = 60,
) -> None:
    """Take all screenshots."""
    out.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="raytx-pictures-") as temporary:
        marketplace(Path(temporary) / "marketplace", out)
        letters(Path(temporary) / "letters", out)
        shop(Path(temporary) / "shop", out, rate, seconds)


def marketplace(data: Path, out: Path) -> None:
    """Show a flow that has passed 3-D Secure and waits for its review."""
    sys.path.append(str(ROOT / "docs/examples"))
    baskets = [
        {"seller": seller, "items": [item], "price_minor": 60_000}
        for seller, item in (("ash", "desk-1"), ("birch", "lamp-1"))
    ]
    order = {"baskets": baskets, "card": "3ds-visa", "address": {"country": "GB"}}
    with (
        connect(data, app="marketplace:app") as client,
        running_console(data) as url,
        running_browser() as browser,
        opened_page(browser, url) as page,
    ):
        handle = client.submit("checkout", order, key="order-1042")
        handle.waiting().answer(WAIT_S)
        client.signal("verification", {"approved": True}, key=handle.key).answer(WAIT_S)
        waiting = handle.waiting().answer(WAIT_S)
        page.goto("/")
        page.locator(".connection-attached").wait_for()
        _take(page, out, "sleeping", f"/transactions/{waiting.transaction}")
        page.screenshot(path=out / "console-flow.png", clip=ABOVE_THE_STEPS)


def letters(data: Path, out: Path) -> None:
    """Show parked steps, a handler that raises, and operator actions."""
    with connect(data, app="integration.console_app:app", settings=QUICK) as client:
        sent = [
            client.submit(
                "send_letter", {"letter": f"letter-{n}", "to": "nobody" if n % 3 == 0 else "ann"}
            ).outcome(WAIT_S)
            for n in range(LETTERS)
        ]
        raising = client.submit("send_letter", {"letter": "letter-k", "to": "the castle"}).outcome(
            WAIT_S
        )
        while _parked(data) < LETTERS:
            time.sleep(0.1)
        with (
            running_console(data) as url,
            running_browser() as browser,
            opened_page(browser, url) as page,
        ):
            page.goto("/")
            page.locator(".connection-attached").wait_for()
            _take(page, out, "letters-overview", "/")
            _take(page, out, "parked", "/parked")
            page.goto(f"/acts/new?act=resolve&id={sent[0].transaction}&step=post")
            page.get_by_label("Reason").fill("posted by hand, receipt 4711")
            _shot(page, out, "confirm")
            page.locator("form.act button").click()
            page.wait_for_url("**/acts/results/*")
            _shot(page, out, "result")
            _take(
                page, out, "transaction", f"/transactions/{sent[3].transaction}", opened="#step-1"
            )
            _take(page, out, "traceback", f"/transactions/{raising.transaction}")
            _take(page, out, "search", f"/search?text={raising.transaction[:6]}")
            _take(page, out, "pause", "/acts/new?act=pause&service=office")
            _take(page, out, "acts", "/acts")
            _take(page, out, "login", "/login")
        with (
            running_console(data) as url,
            running_browser() as browser,
            opened_page(browser, url) as page,
        ):
            page.emulate_media(color_scheme="dark")
            page.goto("/")
            page.locator(".connection-attached").wait_for()
            _take(page, out, "dark", f"/transactions/{sent[3].transaction}")


def shop(data: Path, out: Path, rate: int, seconds: int) -> None:
    """Show a service that is stopped under load."""
    with (
        connect(data, app="raytx.actors.shop:app", settings=QUICK) as client,
        running_console(data) as url,
        _load(data, rate, seconds),
        running_browser() as browser,
        opened_page(browser, url) as page,
    ):
        page.goto("/")
        page.locator(".connection-attached").wait_for()
        time.sleep(seconds * 2 / 3)
        _take(page, out, "well", "/")
        (pid,) = [
            status["pid"] for status in client.deployment.statuses() if status["role"] == "payment"
        ]
        send_signal(pid, signal.SIGSTOP)
        try:
            # Wait until the service's circuit breaker opens.
            time.sleep(14)
            page.get_by_text("payment has been down").first.wait_for(state="attached")
            for name, path in (
                ("overview", "/"),
                ("services", "/services"),
                ("shards", "/shards"),
                ("transactions", "/transactions?since=1h"),
                ("aborted", "/transactions?state=aborted"),
            ):
                _take(page, out, name, path)
            _terminal(page, out, "top", ["top", "--data", str(data), "--every", "4", "--once"])
        finally:
            send_signal(pid, signal.SIGCONT)


@contextmanager
def _load(data: Path, rate: int, seconds: int) -> Iterator[None]:
    command = [
        sys.executable,
        "-m",
        "raytx.cli.main",
        "load",
        "--data",
        str(data),
        "--rate",
        str(rate),
        "--duration",
        str(seconds),
        # Limit the stock, so that some orders are refused.
        "--stock-share",
        "0.9",
    ]
    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as process:
        try:
            yield
        finally:
            process.wait()


def _parked(data: Path) -> int:
    with closing(LogReader(DataDirectory(data).read_log())) as log:
        return len(log.find(TransactionQuery(parked=True)))


def _take(page: Any, out: Path, name: str, path: str, opened: str = "") -> None:
    for suffix, size in WIDTHS.items():
        page.set_viewport_size(size)
        page.goto(path)
        if opened:
            page.locator(f"{opened} summary").click()
        page.screenshot(path=out / f"console-{name}{suffix}.png", full_page=True)
    page.set_viewport_size(DESK)


def _terminal(page: Any, out: Path, name: str, arguments: list[str]) -> None:
    """Take a screenshot of what a command writes to a terminal."""
    ours, its = os.openpty()
    termios.tcsetwinsize(its, TERMINAL_SIZE)
    command = [sys.executable, "-m", "raytx.cli.main", *arguments]
    with subprocess.Popen(command, stdin=its, stdout=its, stderr=its) as process:
        os.close(its)
        written = b"".join(iter(partial(_read, ours), b""))
    os.close(ours)
    assert process.returncode == 0, written
    terminal = Console(record=True, width=TERMINAL_SIZE[1], file=io.StringIO())
    terminal.print(Text.from_ansi(written.decode().replace("\r\n", "\n")))
    paper = page.context.browser.new_page()
    paper.set_viewport_size(DESK)
    drawn = terminal.export_svg(title=f"raytx {arguments[0]}")
    # Without this, the fonts would be downloaded
    paper.set_content(re.sub(r"@font-face \{.*?\}", "", drawn, flags=re.DOTALL))
    paper.locator("svg").screenshot(path=out / f"{name}-payment-down.png")
    paper.close()


def _read(terminal: int) -> bytes:
    try:
        return os.read(terminal, 1 << 16)
    except OSError:
        # Linux reports a closed terminal with this error.
        return b""


def _shot(page: Any, out: Path, name: str) -> None:
    for suffix, size in WIDTHS.items():
        page.set_viewport_size(size)
        page.screenshot(path=out / f"console-{name}{suffix}.png", full_page=True)
    page.set_viewport_size(DESK)


if __name__ == "__main__":
    typer.run(main)
