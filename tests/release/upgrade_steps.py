"""The changelog's upgrade steps that the pinned programs and names need. The tests change nothing else in them."""

from pathlib import Path
from typing import Any

# The edits in the examples of 0.11.0's manual, by module.
EXAMPLE_EDITS = {"payments": {"sagas=": "flows="}}
# The earlier names of `Call`'s fields. The constructor of 0.11.0 takes them, and the new projects before it read them.
CALL_FIELDS = {"key": "reference", "request_key": "idempotency_key"}


def upgraded_examples(examples: dict[str, str]) -> dict[str, str]:
    upgraded = dict(examples)
    for module, edits in EXAMPLE_EDITS.items():
        for before, after in edits.items():
            assert before in upgraded[module], f"{module} does not need the step {before!r}"
            upgraded[module] = upgraded[module].replace(before, after)
    return upgraded


def upgraded_names(names: dict[str, Any]) -> dict[str, Any]:
    call = names["raytx:Call"]
    parameters = [one | {"name": CALL_FIELDS.get(one["name"], one["name"])} for one in call["parameters"]]
    return names | {"raytx:Call": call | {"parameters": parameters}}


def upgrade_older_project(project: Path) -> None:
    file = project / "shop/payments.py"
    source = file.read_text()
    for before, after in CALL_FIELDS.items():
        source = source.replace(f"call.{before}", f"call.{after}")
    file.write_text(source)
