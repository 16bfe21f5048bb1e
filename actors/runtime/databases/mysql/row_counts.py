"""A service's attribute `mysql_row_counts`, which a connection fixes when it logs in."""

from collections.abc import Iterator, Mapping
from typing import Any

from pymysql.constants import CLIENT

from raytx.actors.runtime.databases.connector import handlers_of


def with_row_counts(service: Any, options: Mapping[str, Any]) -> Mapping[str, Any]:
    if (choice := _choice_of(service)) is None:
        return options
    others = options.get("client_flag", 0) & ~CLIENT.FOUND_ROWS
    return {**options, "client_flag": others if choice == "changed" else others | CLIENT.FOUND_ROWS}


def row_count_problems(service: Any) -> Iterator[str]:
    choice = _choice_of(service)
    if choice not in (None, "changed", "found"):
        yield f'mysql_row_counts must be "changed" or "found", not {choice!r}'
    elif choice == "changed" and (names := _handlers(service, with_orm=True)):
        yield (
            f'with mysql_row_counts = "changed", the ORM in {", ".join(names)} would take an '
            'unchanged row for a missing one: choose "found", and give any handlers that need '
            '"changed" a service of their own'
        )


def unset_row_counts(service: Any) -> Iterator[str]:
    if _choice_of(service) is None and (names := _handlers(service, with_orm=False)):
        yield (
            f"in {', '.join(names)}, a write also counts the rows that it leaves unchanged, so "
            "code for plain PyMySQL can take a duplicate for a new row: set mysql_row_counts to "
            '"changed" for the counts of PyMySQL, or to "found" to keep these'
        )


def _choice_of(service: Any) -> object:
    return getattr(service, "mysql_row_counts", None)


def _handlers(service: Any, *, with_orm: bool) -> list[str]:
    def has_orm(kind: type) -> bool:
        is_sqlalchemy = any(base.__module__.startswith("sqlalchemy.") for base in kind.__mro__)
        return is_sqlalchemy or bool(service.uses_django)

    return [
        name
        for name, kind in handlers_of(service)
        if name.startswith("transact_") and has_orm(kind) == with_orm
    ]
