"""The changelog's upgrade steps that the pinned programs, names and commands need.

The tests change nothing else in them.
"""

from typing import Any

# The services that take locks or share a flow with another store, by the module of their example.
SERVICES_WITHOUT_LEVEL = {
    "restaurant": ["Orders"],
    "two_banks": ["Bank"],
    "two_databases": ["Shelves", "Purses"],
}
# The arguments that had no effect.
ARGUMENTS = {
    "raytx:App": "edition",
    "raytx.testing:check_app": "strict",
    "raytx.testing:check_service": "strict",
}
# The methods that have been dropped, by class.
METHODS = {"raytx:Client": "cancel_successors"}
# The options that have been dropped or replaced, by command.
OPTIONS = {"raytx load": {"--flow"}, "raytx reconcile": {"--refunded", "--charged"}}
COMMAND_LINES = {
    "raytx reconcile --refunded REFERENCE --charged REFERENCE": "raytx reconcile --payments FILE"
}


def upgraded_examples(examples: dict[str, str]) -> dict[str, str]:
    upgraded = dict(examples)
    for module, services in SERVICES_WITHOUT_LEVEL.items():
        for service in services:
            upgraded[module] = _with_level(upgraded[module], service)
    return upgraded


def _with_level(source: str, service: str) -> str:
    head = f"class {service}(DatabaseService):\n"
    assert head in source, f"the example has no service {service}"
    return source.replace(head, f'{head}    transaction_isolation = "READ COMMITTED"\n')


def upgraded_names(names: dict[str, Any]) -> dict[str, Any]:
    upgraded = names | {path: _without(names[path], name) for path, name in ARGUMENTS.items()}
    for path, method in METHODS.items():
        members = {name: one for name, one in names[path]["members"].items() if name != method}
        upgraded[path] = names[path] | {"members": members}
    return upgraded


def _without(callable_: dict[str, Any], parameter: str) -> dict[str, Any]:
    return callable_ | {
        "parameters": [one for one in callable_["parameters"] if one["name"] != parameter]
    }


def upgraded_commands(commands: dict[str, Any]) -> dict[str, Any]:
    upgraded = dict(commands)
    for command, options in OPTIONS.items():
        upgraded[command] = {
            name: one for name, one in commands[command].items() if options.isdisjoint(one["typed"])
        }
    return upgraded


def upgraded_command_line(line: str) -> str:
    return COMMAND_LINES.get(line, line)
