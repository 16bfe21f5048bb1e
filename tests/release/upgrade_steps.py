"""The changelog's upgrade steps that the pinned programs and names need. The tests change nothing else in them."""

import re
from pathlib import Path
from typing import Any

# The edits in the examples of 0.11.0's manual, by module.
EXAMPLE_EDITS = {"payments": {"sagas=": "flows="}}
# The earlier names of `Call`'s fields. The constructor of 0.11.0 takes them, and the new projects before it read them.
CALL_FIELDS = {"key": "reference", "request_key": "idempotency_key"}
# The arguments that had no effect.
ARGUMENTS = {
    "raytx:App": "edition",
    "raytx.testing:check_app": "strict",
    "raytx.testing:check_service": "strict",
}
# A class's first line and docstring, and then the rest of its body.
_DATABASE_SERVICE = re.compile(
    r'(?m)(^class \w+\((?:Database|Django)Service\):\n(?:    """[^"]*"""\n\n)?)((?:(?: .*)?\n)*)'
)
_EDITION = re.compile(r",\s+edition=2027")


def upgraded_examples(examples: dict[str, str]) -> dict[str, str]:
    upgraded = dict(examples)
    for module, edits in EXAMPLE_EDITS.items():
        for before, after in edits.items():
            assert before in upgraded[module], f"{module} does not need the step {before!r}"
            upgraded[module] = upgraded[module].replace(before, after)
    return upgraded


def upgraded_names(names: dict[str, Any]) -> dict[str, Any]:
    call = names["raytx:Call"]
    parameters = [
        one | {"name": CALL_FIELDS.get(one["name"], one["name"])} for one in call["parameters"]
    ]
    without_arguments = {
        path: _without(names[path], name) for path, name in ARGUMENTS.items() if path in names
    }
    return names | without_arguments | {"raytx:Call": call | {"parameters": parameters}}


def _without(callable_: dict[str, Any], parameter: str) -> dict[str, Any]:
    return callable_ | {
        "parameters": [one for one in callable_["parameters"] if one["name"] != parameter]
    }


def upgraded_commands(commands: dict[str, Any]) -> dict[str, Any]:
    load = {name: one for name, one in commands["raytx load"].items() if one["typed"] != ["--flow"]}
    return commands | {"raytx load": load}


def upgrade_apps(folder: Path) -> None:
    """Delete `edition=` in a folder's code, templates and pages, and make each service name its level and protocol.

    That also covers the services that take locks, or share a flow with another store.
    """
    for pattern in ("*.py", "*.py.tmpl", "*.md"):
        for file in folder.rglob(pattern):
            source = _EDITION.sub("", file.read_text())
            file.write_text(_DATABASE_SERVICE.sub(_with_former_defaults, source))


def upgrade_older_project(project: Path) -> None:
    file = project / "shop/payments.py"
    source = file.read_text()
    for before, after in CALL_FIELDS.items():
        source = source.replace(f"call.{before}", f"call.{after}")
    file.write_text(source)


def _with_former_defaults(service: re.Match[str]) -> str:
    head, body = service.groups()
    if "transaction_isolation" not in body:
        head += '    transaction_isolation = "READ COMMITTED"\n'
    if "def transact_" in body and "commits_last" not in body:
        head += "    commits_last = False\n"
    return head + body
