"""The mutants change what they claim to change."""

import ast

from tests.mutation.areas import AREAS, list_area_files
from tests.mutation.mutants import find_mutants
from tests.runner.parallel import ROOT


def test_every_area_has_its_files():
    assert set(list_area_files(ROOT).values()) == set(AREAS)


def test_each_clause_and_guard_is_dropped():
    source = "def f(a, b) -> bool:\n    if a == 'é':\n        g()\n    return a and not (b or g)\n"
    lines = set(source.splitlines())
    assert {
        line.strip()
        for mutant in find_mutants("f.py", ast.parse(source))
        for line in set(mutant.apply(source).splitlines()) - lines
    } == {
        "if (False):",
        "if (not (a == 'é')):",
        "return (True) and not (b or g)",
        "return a and not ((False) or g)",
        "return a and not (b or (False))",
    }
