"""Turns a migrated private database into a schema file, with its roles and privileges."""

# ruff: noqa: S608 - the server has quoted all names

import re
from typing import Final

from raytx.testing.databases.scratch_database import PREFIX, STAND_IN
from raytx.testing.postgres_server import USER
from raytx.testing.private_databases.guarded_server import GuardedServer
from raytx.testing.private_databases.tables import MIGRATOR, connected

# Whoever runs the file takes the place of the roles that have run the migration.
_OWN_ROLE: Final = re.compile(rf"(?:(?<=TO )|(?<=FROM )|(?<=ROLE )|(?<=, ))({USER}|{MIGRATOR})\b")
_NAMES_ROLES: Final = re.compile(
    r"^(?:GRANT|REVOKE|CREATE POLICY|ALTER DEFAULT PRIVILEGES|ALTER .* OWNER TO) .*", re.MULTILINE
)
# The file may run on the user's own server. There it changes no role that exists, and creates none
# that can log in. It grants a membership only if one side is new, or is a scratch database's role,
# so the membership ends when the test drops that role.
_ROLES: Final = f"""
WITH own AS (
    SELECT * FROM pg_roles
    WHERE oid >= 16384 AND rolname <> '{MIGRATOR}' AND rolname !~ '^{PREFIX}')
SELECT 1, format(
    'CREATE ROLE %1$I %2$s %3$s; COMMENT ON ROLE %1$I IS %4$L; made := made || %1$L::name;',
    rolname, CASE WHEN NOT rolinherit THEN 'NOINHERIT' END,
    CASE WHEN rolbypassrls OR rolsuper THEN 'BYPASSRLS' END, '{STAND_IN}')
FROM own
UNION ALL
SELECT 2, format('IF %2$L = ANY(made) THEN GRANT %1$I TO %2$I; END IF;',
    pg_get_userbyid(roleid), rolname)
FROM pg_auth_members JOIN own ON own.oid = member
UNION ALL
SELECT 2, format('IF %1$L = ANY(made) OR current_user ~ %2$L THEN GRANT %1$I TO CURRENT_USER; '
    'END IF;', rolname, '^{PREFIX}')
FROM pg_auth_members JOIN own ON own.oid = roleid
WHERE pg_get_userbyid(member) IN ('{USER}', '{MIGRATOR}')
ORDER BY 1, 2"""
_IF_POSSIBLE: Final = (
    "BEGIN {} EXCEPTION WHEN duplicate_object OR insufficient_privilege OR undefined_object "
    "THEN NULL; END;\n"
)


def dump_of(server: GuardedServer, database: str) -> str:
    """Return the SQL that recreates a database, on this server or another."""
    with connected(server, database) as connection:
        (rows,) = connection.script_rows(_ROLES)
    blocks = "".join(_IF_POSSIBLE.format(statement) for _, statement in rows)
    roles = f"DO $roles$ DECLARE made name[]; BEGIN\n{blocks}END $roles$;\n" if rows else ""
    dump = server.dump(database)
    return roles + _NAMES_ROLES.sub(lambda line: _OWN_ROLE.sub("CURRENT_USER", line[0]), dump)
