"""Renews the code in the samples of projects before the pinned release, so that their data opens."""

import re
from pathlib import Path

# The earlier names of `Call`'s fields.
_CALL_FIELDS = {"key": "reference", "request_key": "idempotency_key"}
# A class's first line and docstring, and then the rest of its body.
_DATABASE_SERVICE = re.compile(
    r'(?m)(^class \w+\(DatabaseService\):\n(?:    """[^"]*"""\n\n)?)((?:(?: .*)?\n)*)'
)
_EDITION = re.compile(r",\s+edition=2027")


def renew_code(package: Path) -> None:
    for file in package.glob("*.py"):
        source = _EDITION.sub("", file.read_text())
        for before, after in _CALL_FIELDS.items():
            source = source.replace(f"call.{before}", f"call.{after}")
        file.write_text(_DATABASE_SERVICE.sub(_with_former_defaults, source))


def _with_former_defaults(service: re.Match[str]) -> str:
    head, body = service.groups()
    if "transaction_isolation" not in body:
        head += '    transaction_isolation = "READ COMMITTED"\n'
    if "def transact_" in body and "commits_last" not in body:
        head += "    commits_last = False\n"
    return head + body
