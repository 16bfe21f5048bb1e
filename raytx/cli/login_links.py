"""The links that log a browser in, and the ways to hand them over without showing their token."""

import html
import sys
import webbrowser
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from raytx.web_safety.token_file import AccessToken, create_private_file

OPENER_FILE = "console-link.html"


def console_link(url: str, token: AccessToken) -> str:
    """Put the token in the fragment, which a browser sends to no server, not even as a referrer."""
    return f"{url}#token={token.text}"


def docs_link(url: str, token: AccessToken) -> str:
    """Make the token the URL's password, which a browser only sends in `Authorization`."""
    return url.replace("://", f"://raytx:{token.text}@", 1)


def shown_link(url: str, link: str) -> str:
    """Return the link for a terminal, and the plain URL for any output that may be a log."""
    return link if sys.stdout.isatty() else url


@contextmanager
def opened_in_browser(link: str, folder: Path) -> Iterator[None]:
    """Open a private file that leads to the link, since anyone can read a browser's arguments."""
    opener = folder / OPENER_FILE
    target = html.escape(link)
    opener.unlink(missing_ok=True)
    create_private_file(
        opener,
        f'<!doctype html><meta http-equiv="refresh" content="0; url={target}">'
        f'<a href="{target}">Open the console</a>\n',
    )
    try:
        webbrowser.open(opener.absolute().as_uri())
        yield
    finally:
        opener.unlink(missing_ok=True)
