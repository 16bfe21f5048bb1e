"""Starts the console and a browser, for tests and for the screenshots in the documentation."""

from __future__ import annotations

import re
import shutil
import socket
import subprocess
import sys
import threading
from contextlib import contextmanager

import pytest

from child_processes import ChildProcess
from polling import WAIT_S

CHROMIUM = (
    shutil.which("chromium") or shutil.which("chromium-browser") or shutil.which("google-chrome")
)
WAIT_MS = WAIT_S * 1_000
PHONE = {"width": 390, "height": 844}
DESK = {"width": 1280, "height": 900}


@pytest.fixture(scope="session")
def browser_installed():
    pytest.importorskip("playwright.sync_api", reason="Playwright is not installed")
    if CHROMIUM is None:
        pytest.skip("Chromium is not installed")


def expect(locator):
    """Playwright's assertions, which wait. Reading a page directly would race with its loading."""
    from playwright import sync_api  # noqa: PLC0415 - optional

    sync_api.expect.set_options(timeout=WAIT_MS)
    return sync_api.expect(locator)


def follow(locator):
    """Click a link or a button, and wait until the next page has loaded with its styles."""
    with locator.page.expect_navigation():
        locator.click()


@contextmanager
def running_console(data, *options):
    """Run `raytx console`, without a login unless an option asks for one; yields its address."""
    command = [
        sys.executable,
        "-m",
        "raytx.cli.main",
        "console",
        "--no-login",
        "--port",
        "0",
        "--data",
        str(data),
        *options,
    ]
    with ChildProcess(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield re.search(r"http://\S+", process.stdout.readline())[0]
        finally:
            process.terminate()
            assert process.wait(WAIT_S) == 0


@contextmanager
def serving(application):
    """Serve the console of a fake deployment from a thread; yields its address."""
    import uvicorn  # noqa: PLC0415 - optional

    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = uvicorn.Config(application, log_level="error", lifespan="off", ws="none")
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}/"
        server.should_exit = True
        thread.join()


@contextmanager
def running_browser():
    """Run a shared browser, because starting one is slower than opening a page."""
    from playwright.sync_api import sync_playwright  # noqa: PLC0415 - optional

    with sync_playwright() as started:
        browser = started.chromium.launch(
            executable_path=CHROMIUM,
            args=[
                "--disable-gpu",
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
                "--no-first-run",
            ],
        )
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def opened_page(browser, url, statuses=(), **options):
    """Open a page with its own cookies; it must not log errors or contact other servers.

    `statuses` are the HTTP errors that the test provokes, which a browser logs too.
    """
    # In any other zone, the first page would reload itself while the test reads it.
    options.setdefault("timezone_id", "UTC")
    with browser.new_context(base_url=url, viewport=DESK, **options) as context:
        page = context.new_page()
        page.set_default_timeout(WAIT_MS)
        errors = []
        page.on(
            "console",
            lambda message: errors.append(message.text) if message.type == "error" else None,
        )
        page.on("pageerror", lambda error: errors.append(str(error)))
        page.on(
            "request",
            lambda request: None if request.url.startswith(url) else errors.append(request.url),
        )
        yield page
        expected = [f"responded with a status of {status} " for status in statuses]
        assert not [error for error in errors if not any(text in error for text in expected)]
