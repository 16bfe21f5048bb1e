"""Reads the console's pages, and sends its form for events."""

from __future__ import annotations

import html
import re


def text_of(page: str) -> str:
    return " ".join(html.unescape(re.sub(r"<[^>]+>", " ", page)).split())


def read(site, address: str) -> str:
    answer = site.browser().get(address)
    assert answer.status_code == 200, answer.text
    return answer.text


def send(site, transaction: str, event: str, fields: dict[str, str], **form: str):
    browser = site.browser()
    address = f"/transactions/{transaction}/events/{event}"
    page = browser.get(address).text
    hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', page))
    return browser.post(
        address, data=hidden | form | {f"field.{name}": text for name, text in fields.items()}
    )
