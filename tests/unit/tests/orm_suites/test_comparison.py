from dataclasses import replace

import pytest

from orm_suites.comparison import Result, problems_of

PLAIN = Result(error="", before={"notes": []}, after={"notes": ["(1)"]})
REFUSED = replace(PLAIN, after=PLAIN.before, code="E_SERVICE_DEFINITION", message="await the task")


def problems(step, listed_as=None, plain=PLAIN):
    groups = [{"tests": ["one"], "kind": listed_as, "message": step.message}] if listed_as else []
    return problems_of({"one": plain}, {"one": step}, groups)


@pytest.mark.parametrize("listed_as", [None, "refused", "by design", "warned", "silent"])
@pytest.mark.parametrize(
    "step",
    [
        replace(PLAIN, after={"notes": ["(2)"]}),
        replace(PLAIN, error="AssertionError"),
        replace(REFUSED, after=PLAIN.after),
    ],
    ids=["other rows", "other verdict", "rows after an abort"],
)
def test_a_silent_difference_fails_even_if_it_is_listed(step, listed_as):
    (problem,) = problems(step, listed_as)
    assert problem.startswith("one: silent")


def test_only_an_equal_result_or_a_listed_difference_passes():
    assert problems(PLAIN) == problems(REFUSED, "refused") == []
    assert problems(REFUSED)
    assert problems(REFUSED, "by design")
    assert problems(PLAIN, "refused")


def test_a_difference_with_a_warning_must_be_listed():
    warned = replace(REFUSED, after=PLAIN.after, warning="await the task")
    assert problems(warned, "warned") == []
    assert problems(warned)
    assert problems(replace(warned, warning="something else"), "warned")
