"""Shows the commands in raytx's advice so that they run as printed, and finds their buttons."""

import re
import shlex
from collections.abc import Iterator, Sequence
from typing import Final, NamedTuple
from urllib.parse import urlencode

from jinja2 import pass_context
from jinja2.runtime import Context
from markupsafe import Markup, escape

from raytx.admin.advised_commands import with_data, with_transaction
from raytx.errors import aborted_remedy_of, parked_remedy_of
from raytx.wire.ids import is_id

_COMMAND: Final = re.compile("`raytx ([^`]*)`")
# The options of a command that its page takes too. Each has a value.
_FILTERS: Final = ("--flow", "--service", "--state", "--code", "--since", "--until")
_SWITCHES: Final = {"--parked": {"parked": "yes"}, "--no-sleeping": {"sleeping": "no"}}


class Button(NamedTuple):
    label: str
    address: str

    @property
    def is_action(self) -> bool:
        return self.address.startswith("/acts/new")


def buttons_for(advice: str) -> list[Button]:
    """Return the pages that do what the commands in this advice do. Each action asks first."""
    return list(dict.fromkeys(filter(None, map(_button, _commands_in(advice)))))


@pass_context
def code_marked(context: Context, text: str) -> Markup:
    """Mark up the parts in backticks. Only a reader who is logged in learns the data's location."""
    if context.get("may_read"):
        text = with_data(text, context["data"])
    parts = [escape(part) for part in f"{text[:1].upper()}{text[1:]}".split("`")]
    return Markup("").join(
        Markup("<code>{}</code>").format(part) if index % 2 else part
        for index, part in enumerate(parts)
    )


@pass_context
def parked_remedy(context: Context, code: str) -> str:
    """Advise on the page's transaction. The step is named if only one is parked with this code."""
    found = context["found"]
    steps = [parked.step for parked in found.parked if parked.code == code]
    step = steps[0] if len(steps) == 1 else None
    return with_transaction(parked_remedy_of(code), found.transaction, step)


@pass_context
def aborted_remedy(context: Context, code: str) -> str:
    return with_transaction(aborted_remedy_of(code), context["found"].transaction)


def _commands_in(advice: str) -> Iterator[list[str]]:
    for command in _COMMAND.findall(advice):
        # Only a shell can read the way in which `shell_word` quotes a backtick.
        if "$(printf" not in command:
            yield shlex.split(command)


def _button(words: list[str]) -> Button | None:
    match words:
        case ["show", transaction] if is_id(transaction):
            return Button("Open the transaction", f"/transactions/{transaction}")
        case ["retry" | "cancel" as action, transaction] if is_id(transaction):
            return _action(action, {"id": transaction})
        case ["resolve", transaction, step, "--reason", _] if is_id(transaction):
            return _action("resolve", {"id": transaction, "step": step}, "Mark as done")
        case ["resume" | "redrive" as action, *options] if filters := _filters_in(options):
            return _action(action, filters)
        case ["list", *options] if filters := _filters_in(options):
            return Button("List them", f"/transactions?{urlencode(filters)}")
    return None


def _action(name: str, fields: dict[str, str], label: str = "") -> Button:
    query = urlencode({"act": name} | fields)
    return Button(f"{label or name.capitalize()}…", f"/acts/new?{query}")


def _filters_in(options: Sequence[str]) -> dict[str, str]:
    """Return nothing if the console lacks an option, so that no button selects too much."""
    filters: dict[str, str] = {}
    words = iter(options)
    for word in words:
        if word in _FILTERS:
            filters[word.removeprefix("--")] = next(words)
        elif word in _SWITCHES:
            filters |= _SWITCHES[word]
        elif word != "--dry-run":
            return {}
    # A page strips its filters, and would then select another code.
    return filters if all(value == value.strip() for value in filters.values()) else {}
