"""The options of `raytx reconcile` that name the providers' exports, and say what they cover."""

from collections.abc import Collection, Iterator
from dataclasses import dataclass, fields
from enum import StrEnum
from pathlib import Path
from typing import Annotated, Any

import typer

from raytx.admin.data.loss_plan import Statements
from raytx.admin.data.payment_export import (
    Column,
    ExportFile,
    ExportFormat,
    PaymentExport,
    read_export,
)
from raytx.admin.data.payment_rows import PaymentState
from raytx.admin.typed_times import parse_zoned_time
from raytx.errors import invalid_input
from raytx.tables.cells import DecimalMark
from raytx.tables.table import TableFormat
from raytx.values.shell_words import shell_word


def _option(name: str, metavar: str | None, about: str) -> Any:
    return typer.Option(name, metavar=metavar, help=about, rich_help_panel="Providers' exports")


@dataclass(frozen=True, kw_only=True)
class ExportOptions:
    """Each field has the name of its option."""

    payments: Annotated[
        list[str] | None,
        _option(
            "--payments",
            "FILE",
            "A provider's export. With several providers, write SERVICE=FILE. Repeatable.",
        ),
    ] = None
    complete: Annotated[
        list[str] | None,
        _option(
            "--complete",
            "SERVICE",
            "State that its export has every call from --since onwards. Repeatable.",
        ),
    ] = None
    since: Annotated[
        str | None,
        _option("--since", "TIME", "When the complete exports begin, with an offset or Z."),
    ] = None
    may_repeat: Annotated[
        list[str] | None,
        _option(
            "--may-repeat",
            "SERVICE",
            "State that a repeated call does no harm, so that it needs no export. Repeatable.",
        ),
    ] = None
    column: Annotated[
        list[str] | None,
        _option("--column", "COLUMN=NAME", f"The file's name for: {', '.join(Column)}."),
    ] = None
    status: Annotated[
        list[str] | None,
        _option("--status", "WORD=MEANING", f"What a status means: {', '.join(PaymentState)}."),
    ] = None
    decimal: Annotated[
        DecimalMark | None, _option("--decimal", None, "Decimal mark of the amounts.")
    ] = None
    encoding: Annotated[
        str | None, _option("--encoding", "NAME", "Encoding of the files, if not Unicode.")
    ] = None
    sheet: Annotated[str | None, _option("--sheet", "NAME", "Sheet of a workbook.")] = None
    caught_up: Annotated[
        bool,
        _option(
            "--caught-up",
            None,
            "State that the lost orders, events and cancels were sent again or entered by hand.",
        ),
    ] = False
    same_requests: Annotated[
        bool,
        _option(
            "--same-requests",
            None,
            "State that the provider got the requests that this command lists for comparison.",
        ),
    ] = False

    @property
    def are_given(self) -> bool:
        return self != ExportOptions()

    def read(self, providers: Collection[str]) -> PaymentExport:
        columns = [text.partition("=") for text in self.column or ()]
        statuses = [text.rpartition("=") for text in self.status or ()]
        if not all(name.strip() for *_, name in columns):
            raise invalid_input("--column: write COLUMN=NAME, as in reference=Description")
        if not all(separator for _, separator, _ in statuses):
            raise invalid_input("--status: write WORD=MEANING, as in Booked=paid")
        form = ExportFormat(
            TableFormat(encoding=self.encoding, decimal=self.decimal, sheet=self.sheet),
            [(_one_of(Column, "--column", column), name) for column, _, name in columns],
            [(word, _one_of(PaymentState, "--status", state)) for word, _, state in statuses],
        )
        return read_export(self._files(providers), form)

    def statements(self, providers: Collection[str]) -> Statements:
        exported = {file.service for file in self._files(providers)}
        for name in self.may_repeat or ():
            _check_service("--may-repeat", name, providers)
        for name in self.complete or ():
            _check_service("--complete", name, providers)
            if name not in exported:
                raise invalid_input(f"--complete: add the export, with --payments {name}=FILE")
        if bool(self.complete) != (self.since is not None):
            raise invalid_input(
                "give --complete and --since together: they state that a service's export has "
                "every call from that time onwards"
            )
        return Statements(
            frozenset(self.complete or ()),
            0 if self.since is None else parse_zoned_time("--since", self.since),
            frozenset(self.may_repeat or ()),
            self.caught_up,
        )

    def command(self, *more: str) -> str:
        """Return the command with these options, ready to be typed again."""
        return " ".join(("raytx reconcile", *self._words(), *more))

    def _words(self) -> Iterator[str]:
        for field in fields(self):
            name = f"--{field.name.replace('_', '-')}"
            value = getattr(self, field.name)
            if value is True:
                yield name
            elif value:
                texts = value if isinstance(value, list) else [value]
                yield from (f"{name} {shell_word(text)}" for text in texts)

    def _files(self, providers: Collection[str]) -> list[ExportFile]:
        return [_export_file(text, providers) for text in self.payments or ()]


def _export_file(text: str, providers: Collection[str]) -> ExportFile:
    service, separator, path = text.partition("=")
    if separator and service in providers:
        return ExportFile(service, Path(path))
    if len(providers) == 1:
        return ExportFile(min(providers), Path(text))
    raise invalid_input(f"--payments: write SERVICE=FILE; {_services_of(providers)}")


def _check_service(option: str, name: str, providers: Collection[str]) -> None:
    if name not in providers:
        raise invalid_input(f"{option}: {name!r} calls no provider; {_services_of(providers)}")


def _services_of(providers: Collection[str]) -> str:
    return f"the services with providers are: {', '.join(sorted(providers)) or 'none'}"


def _one_of[Word: StrEnum](kind: type[Word], option: str, text: str) -> Word:
    try:
        return kind(text.strip().lower())
    except ValueError:
        raise invalid_input(f"{option}: {text!r} is not one of {', '.join(kind)}") from None
