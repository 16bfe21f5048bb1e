"""A handover tries the new migrations again on what has changed since they passed."""

from contextlib import closing

import pytest
from msgspec.structs import replace

from raytx import backward_compatible
from raytx.deploy.check.migration_check import MigrationTrials, one_way_warnings
from raytx.storage.engines import place_at
from stored_data.theatre import Hall, app_with, asleep, run, start


def migrating(migration):
    service = Hall()
    service.state_migrations = [migration]
    return app_with(service)


@pytest.mark.parametrize(
    ("late", "problem"),
    [
        (lambda client: asleep(client, "deliver", "van"), "changes the quantity 'tea'"),
        (lambda client: asleep(client, "pay_later", "bob", seat="b1"), "creates the key 'b1'"),
        (lambda client: run(client, "book", seat="b1"), "two entries for the key 'b1'"),
        (lambda client: run(client, "book", seat="C1"), "two entries for the key 'c1'"),
        (lambda client: run(client, "book", guest=""), "failed on the key 'A1'"),
    ],
)
def test_a_late_hold_or_entry_is_found_without_migrating_the_rest(data, late, problem) -> None:
    read = []

    def shorten(key, value):
        read.append(key)
        return {key.lower(): value * 100 if key == "tea" else value[0]}

    with start(data) as client:
        run(client, "restock")
        for seat in ("B1", "c1", "Z9"):
            run(client, "book", seat=seat)
        with closing(MigrationTrials(place_at(data), migrating(shorten), print)) as trials:
            assert trials.obstacles() == []
            run(client, "book", seat="D1")
            assert trials.obstacles() == []
            late(client)
            (obstacle,) = trials.obstacles()
    assert problem in obstacle.message
    assert read.count("Z9") == 1


def test_old_code_is_refused_once_the_deployed_code_has_completed_a_migration(tmp_path) -> None:
    def keep(key, value):
        return {key: value}

    start(tmp_path).close()
    place = place_at(tmp_path)
    deployed = replace(place.record().definitions, state_migrations={"hall": ["keep"]})
    place.write_record(replace(place.record(), definitions=deployed))
    with closing(MigrationTrials(place, app_with(Hall()), print)) as trials:
        assert trials.obstacles() == []
        start(tmp_path, migrating(keep)).close()
        (obstacle,) = trials.obstacles()
    assert "has had the migration keep, which this code lacks" in obstacle.message


def test_only_a_new_migration_that_is_not_backward_compatible_is_one_way(tmp_path) -> None:
    def keep(key, value):
        return {key: value}

    start(tmp_path).close()
    place = place_at(tmp_path)
    harmless = backward_compatible(lambda key, value: {key: value})
    assert list(one_way_warnings(place, migrating(harmless))) == []
    (text,) = one_way_warnings(place, migrating(keep))
    assert "cannot be taken back: once service 'hall' has had the migration keep" in text
    start(tmp_path, migrating(keep)).close()
    assert list(one_way_warnings(place, migrating(keep))) == []
