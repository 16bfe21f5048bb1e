from itertools import product

from variants import chosen

ENGINES = ("sqlite", "postgres")


def test_every_case_is_kept_but_not_every_combination():
    kept = chosen("test_it", list(product("abcd", "xyz", ENGINES)))
    assert sorted(first for first, _, _ in kept) == list("abcd")
    assert {second for _, second, _ in kept} == set("xyz")


def test_each_test_keeps_one_setup_and_not_all_keep_the_same():
    kept = {tuple(chosen(f"test_{n}", list(product(ENGINES)))) for n in range(20)}
    assert kept == {((engine,),) for engine in ENGINES}


def test_a_case_that_only_resembles_a_setup_is_kept():
    cases = list(product("012"))
    assert sorted(chosen("test_it", cases)) == cases
