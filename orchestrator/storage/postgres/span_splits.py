"""Triggers that let release 0.8.0 and earlier ones work with data that has spans.

Those releases read and update a span's rows through the parent table, and never purge it. But when
an old flow wakes, they find its day missing from the table `days`. They then insert the day, create
its partitions and attach them, which fails if a span covers that day.

A trigger on `days` therefore splits the span around the day, and stashes the day's own rows. They
return once the new partitions exist: at the commit or, if the transaction goes on to write to the
tables, after its first insert. This release never inserts a day that a span covers.
"""

from typing import Final

from raytx.orchestrator.storage.postgres.connection import PostgresConnection

_IS_INSTALLED: Final = (
    "SELECT true FROM pg_trigger WHERE tgrelid = 'days'::regclass AND tgname = 'raytx_split_span'"
)
_INSTALL: Final = r"""
-- The lowest id of a day, as in `bounds_of`
CREATE OR REPLACE FUNCTION raytx_day_bound(day bigint) RETURNS text
LANGUAGE sql IMMUTABLE AS $$ SELECT lpad(to_hex(day * 337500), 10, '0') $$;

CREATE OR REPLACE FUNCTION raytx_unstash() RETURNS trigger LANGUAGE plpgsql AS $$
DECLARE
    stash text;
BEGIN
    IF current_setting('raytx.has_stash', true) IS DISTINCT FROM 'on' THEN
        RETURN NULL;
    END IF;
    FOR stash IN
        SELECT relname FROM pg_class
        WHERE relnamespace = current_schema()::regnamespace AND relname ~ '_\d{8}_stash$'
    LOOP
        EXECUTE format('INSERT INTO %I SELECT * FROM %I', left(stash, -6), stash);
        EXECUTE format('DROP TABLE %I', stash);
    END LOOP;
    RETURN NULL;
END $$;

CREATE OR REPLACE FUNCTION raytx_split_span() RETURNS trigger LANGUAGE plpgsql
-- The owner retries after a timeout. A longer wait for one reader would block all the others.
SET lock_timeout = '200ms' AS $$
DECLARE
    span record;
    part text;
    move CONSTANT text := 'CREATE TABLE %1$I (LIKE %2$I); '
        'WITH moved AS (DELETE FROM %2$I WHERE %3$I < %4$L RETURNING *) '
        'INSERT INTO %1$I SELECT * FROM moved';
    attach CONSTANT text := 'ALTER TABLE %I ATTACH PARTITION %I FOR VALUES FROM (%L) TO (%L)';
    day_begins CONSTANT text := raytx_day_bound(NEW.day);
    day_ends CONSTANT text := raytx_day_bound(NEW.day + 1);
BEGIN
    FOR span IN
        SELECT child.relname AS name, parent.relname AS parent, attname AS key,
            covered[1]::bigint AS first_day, covered[2]::bigint AS end_day
        FROM pg_inherits
        JOIN pg_class child ON child.oid = inhrelid
        JOIN pg_class parent ON parent.oid = inhparent
        JOIN pg_partitioned_table ON partrelid = inhparent
        JOIN pg_attribute ON attrelid = inhparent AND attnum = partattrs[0]
        JOIN catalog ON store = NEW.store
            AND prefix = coalesce(substring(parent.relname FROM '^(s\d+_.*_)ledger$'), '')
        CROSS JOIN regexp_match(child.relname, '_d(\d+)_(\d+)$') covered
        WHERE parent.relnamespace = current_schema()::regnamespace
            AND NEW.day >= covered[1]::bigint AND NEW.day < covered[2]::bigint
    LOOP
        EXECUTE format('ALTER TABLE %I DETACH PARTITION %I', span.parent, span.name);
        IF span.first_day < NEW.day THEN
            part := format('%s_d%s_%s', span.parent, span.first_day, NEW.day);
            EXECUTE format(move, part, span.name, span.key, day_begins);
            EXECUTE format(attach, span.parent, part, raytx_day_bound(span.first_day), day_begins);
        END IF;
        part := span.parent || to_char(date '1970-01-01' + NEW.day::int, '_YYYYMMDD') || '_stash';
        EXECUTE format(move, part, span.name, span.key, day_ends);
        PERFORM set_config('raytx.has_stash', 'on', true);
        IF NEW.day + 1 < span.end_day THEN
            part := format('%s_d%s_%s', span.parent, NEW.day + 1, span.end_day);
            EXECUTE format('ALTER TABLE %I RENAME TO %I', span.name, part);
            EXECUTE format(attach, span.parent, part, day_ends, raytx_day_bound(span.end_day));
        ELSE
            EXECUTE format('DROP TABLE %I', span.name);
        END IF;
        -- Only a service creates a day and writes to it in one transaction
        IF span.parent ~ 'ledger$' THEN
            EXECUTE format(
                'CREATE OR REPLACE TRIGGER raytx_unstash AFTER INSERT ON %I '
                'EXECUTE FUNCTION raytx_unstash()', span.parent
            );
        END IF;
    END LOOP;
    RETURN NULL;
END $$;

CREATE TRIGGER raytx_split_span AFTER INSERT ON days
FOR EACH ROW EXECUTE FUNCTION raytx_split_span();
CREATE CONSTRAINT TRIGGER raytx_unstash AFTER INSERT ON days INITIALLY DEFERRED
FOR EACH ROW EXECUTE FUNCTION raytx_unstash();
"""


def install_splits(connection: PostgresConnection) -> None:
    """Create the triggers unless they exist, in the caller's transaction."""
    if connection.value(_IS_INSTALLED):
        return
    # Another store's owner may be doing the same.
    connection.script("LOCK TABLE days IN SHARE ROW EXCLUSIVE MODE")
    if not connection.value(_IS_INSTALLED):
        connection.script(_INSTALL)
