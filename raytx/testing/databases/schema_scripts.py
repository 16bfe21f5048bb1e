"""Reads a schema file, and runs it on a PostgreSQL server that may lack the roles of production."""

import re
from pathlib import Path
from typing import Final

import psycopg

from raytx.errors import DefiniteError, config_error
from raytx.storage.postgres.connection import PostgresConnection, describe, may_pass
from raytx.values.text_files import BYTE_ORDER_MARK, encoding_of

# pg_dump encloses its output in these psql commands.
_RESTRICT: Final = re.compile(r"^\\(un)?restrict[ \t]+\w+[ \t\r]*$", re.MULTILINE)
# The lines in which pg_dump names roles: those for owners and privileges, and a policy's list.
_PRIVILEGE: Final = re.compile(
    r"^(GRANT .* TO |REVOKE .* FROM |ALTER DEFAULT PRIVILEGES |ALTER .* OWNER TO )(.*);$",
    re.MULTILINE,
)
_POLICY: Final = re.compile(
    r"^(CREATE POLICY .*? TO )(.*?)(?= USING | WITH CHECK |;$)", re.MULTILINE
)
_TABLE_OWNER: Final = re.compile(r"^ALTER TABLE .* OWNER TO (.*);$", re.MULTILINE)
# Only a member of the role that they name may run these statements.
_FOR_MEMBERS: Final = re.compile(
    r"^ALTER (?:DEFAULT PRIVILEGES FOR ROLE|.* OWNER TO) (?!CURRENT_USER\b).*;$", re.MULTILINE
)
# The statements that change the server, and not only the database in which they run.
_ON_SERVER: Final = re.compile(
    r"""\s*(?:ALTER\s+(?:ROLE|USER(?!\s+MAPPING)|GROUP|DATABASE|TABLESPACE)\s
    | (?:GRANT|REVOKE)\s.*\sON\s+(?:DATABASE|TABLESPACE|PARAMETER)\s
    | (?:GRANT|REVOKE)\s(?!.*\s(?:ON\s|TO\s+CURRENT_USER\s*;)))""",
    re.IGNORECASE | re.DOTALL | re.VERBOSE,
)
_STATEMENT_ON_RIGHTS: Final = re.compile(
    r"(?:^|(?<=;))[ \t]*(?:ALTER|GRANT|REVOKE)\s(?:'[^']*'|[^;'])*(?:;|\Z)",
    re.IGNORECASE | re.MULTILINE,
)


def read_script(schema: Path, *, is_binary: bool = False) -> str:
    """With `is_binary`, a file in UTF-8 may have other bytes too, and stays exactly as it is."""
    try:
        data = schema.read_bytes()
        encoding = encoding_of(data)
        if is_binary and encoding.startswith("utf-8"):
            return data.decode(encoding, "surrogateescape")
        text = data.decode(encoding).replace("\r\n", "\n").replace("\r", "\n")
    except OSError as error:
        raise schema_error(schema, f"the file cannot be read: {error.strerror}") from None
    except UnicodeDecodeError:
        raise schema_error(
            schema, "the file is not UTF-8 text, nor UTF-16: name a file of SQL statements"
        ) from None
    # Concatenated files have a byte order mark at the start of each part.
    return plain_script(text.replace(f"\n{BYTE_ORDER_MARK}", "\n"), schema)


def plain_script(text: str, schema: Path) -> str:
    """Remove what is not SQL from a dump."""
    if "\0" in text:
        line = text.count("\n", 0, text.index("\0")) + 1
        raise schema_error(schema, f"line {line} has a NUL character: save the file as plain UTF-8")
    return _RESTRICT.sub("", text.removeprefix(BYTE_ORDER_MARK))


def run_script(
    connection: PostgresConnection, script: str, schema: Path, *, replaces_owners: bool = False
) -> None:
    """With `replaces_owners`, the connection's role stands in for a missing owner of tables."""
    # Run the file with the role's default settings, which handlers also get.
    connection.script("RESET ALL")
    try:
        connection.script(script)
        connection.driver.commit()
    except psycopg.Error as error:
        if may_pass(error):
            raise
        if (fitted := _fitted(script, error, replaces_owners=replaces_owners)) != script:
            connection.driver.rollback()
            run_script(connection, fitted, schema, replaces_owners=replaces_owners)
            return
        problem = describe(error)
        if position := error.diag.statement_position:
            line = script.count("\n", 0, int(position) - 1) + 1
            problem = f"line {line}: {problem}"
        if re.search(r"^\\", script, re.MULTILINE):
            problem += "; psql commands and COPY data are not supported: use pg_dump --inserts"
        raise schema_error(schema, problem) from None


def schema_error(schema: Path, problem: str) -> DefiniteError:
    return config_error(f"--schema {schema}: {problem}")


def _fitted(script: str, error: psycopg.Error, *, replaces_owners: bool) -> str:
    """Adapt a script to the server's roles, if these have caused the error."""
    if isinstance(error, psycopg.errors.InsufficientPrivilege):
        return _FOR_MEMBERS.sub("", script)
    if (named := re.search(r'"(.+)"', error.diag.message_primary or "")) is None:
        return script
    name = f'"?{re.escape(named[1])}"?'
    if isinstance(error, psycopg.errors.DuplicateObject):
        # The same file has created this role for an earlier scratch database, or it is a real one.
        creation = rf"\bCREATE\s+(?:ROLE|USER|GROUP)\s+{name}(?:\s(?:'[^']*'|[^;'])*)?(?:;|\Z)"
        rest = re.sub(creation, "", script, flags=re.IGNORECASE)
        return script if rest == script else _within_database(rest, name)
    if not isinstance(error, psycopg.errors.UndefinedObject):
        return script
    role = re.compile(rf"(?<![^ ]){name}(?![^ ,])")
    if replaces_owners and any(map(role.search, _TABLE_OWNER.findall(script))):
        script = _PRIVILEGE.sub(lambda line: _for_current_user(line, role), script)
        return _POLICY.sub(lambda line: _renamed(line, role, "CURRENT_USER"), script)
    # Leave out what a dump gives to a role of production. Creating it would change the server.
    script = _PRIVILEGE.sub(lambda line: "" if role.search(line[2]) else line[0], script)
    # A policy needs some role, and this built-in one has no access to tables.
    return _POLICY.sub(lambda line: _renamed(line, role, "pg_signal_backend"), script)


def _within_database(script: str, name: str) -> str:
    """Leave out the statements that name a role, and would outlast the database."""
    role = re.compile(rf"[\s,]{name}(?![^\s,;])", re.IGNORECASE)

    def kept(statement: re.Match[str]) -> str:
        text = statement[0]
        return "" if _ON_SERVER.match(text) and role.search(text) else text

    return _STATEMENT_ON_RIGHTS.sub(kept, script)


def _for_current_user(line: re.Match[str], role: re.Pattern[str]) -> str:
    """Give the connection's role a missing role's rights, but none to a real database."""
    renamed = f"{_renamed(line, role, 'CURRENT_USER')};"
    return "" if renamed != line[0] and _ON_SERVER.match(renamed) else renamed


def _renamed(line: re.Match[str], role: re.Pattern[str], other: str) -> str:
    return line[1] + role.sub(other, line[2])
