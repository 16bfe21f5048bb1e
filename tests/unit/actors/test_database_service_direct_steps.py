"""The handlers of a direct step are checked when their class is defined."""

import pytest

from raytx import DatabaseService, DefiniteError, NotYet, SerializableService, WebService


def prepare(self, db, count: int) -> int: ...


def rollback(self, db, count: int, result: int) -> None: ...


def with_other_result(self, db, count: int, result: str) -> None: ...


def not_yet(self, db, count: int) -> int | NotYet: ...


def service(base=DatabaseService, **handlers):
    return type("Shop", (base,), {"name": "shop", "prepare_move": prepare, **handlers})()


@pytest.mark.parametrize(
    ("handlers", "words"),
    [
        ({}, r"def rollback_move\(self, db, request, result\).*`rollback_move = None`"),
        ({"rollback_mvoe": rollback}, "`rollback_move = None`.*rename rollback_mvoe"),
        ({"rolback_move": rollback}, "`rollback_move = None`.*rolback_move"),
        ({"rollback_move": None, "commit_mvoe": rollback}, "rename it to commit_move"),
        ({"rollback_move": with_other_result}, "result: int"),
        ({"rollback_move": None, "transact_move": prepare}, "rename one of them"),
        ({"rollback_move": None, "prepare_move": not_yet}, "must not return NotYet"),
    ],
)
def test_a_mistake_is_named_with_its_remedy(handlers, words):
    with pytest.raises(DefiniteError, match=words):
        service(**handlers)


@pytest.mark.parametrize("base", [SerializableService, WebService])
def test_other_locking_services_have_no_direct_steps(base):
    with pytest.raises(DefiniteError, match="E_SERVICE_DEFINITION"):
        service(base, rollback_move=rollback)


def test_only_transact_handlers_need_prepared_transactions():
    assert not service(rollback_move=rollback, commits_last=False).raytx_needs_votes
    assert service(rollback_move=None, transact_add=prepare, commits_last=False).raytx_needs_votes
