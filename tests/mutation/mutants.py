"""Find the possible mistakes in a module: a dropped clause, a dropped guard or a negation.

mutmut 3.10 and cosmic-ray 8.9 have no operator that drops a clause of `and` or `or`, which is the
mistake that the tests miss most often.
"""

import ast
import hashlib
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple


class Mutant(NamedTuple):
    """A condition that is replaced by `constant`, or negated if that is None.

    `site` identifies the condition, and does not change when other functions are edited.
    """

    file: str
    site: str
    node: ast.expr
    constant: bool | None

    @property
    def id(self) -> str:
        return f"{self.site}-{'negated' if self.constant is None else self.constant}"

    @property
    def changed_outcomes(self) -> set[str]:
        """The outcomes of the condition that this mutant changes, as the probe records them."""
        return {f"{self.site}={value}" for value in (True, False) if value != self.constant}

    def apply(self, source: str) -> str:
        """Return the module's source with the mistake."""
        lines, node = source.encode().splitlines(keepends=True), self.node
        text = f"(not ({ast.unparse(node)}))" if self.constant is None else f"({self.constant})"
        before = [*lines[: node.lineno - 1], lines[node.lineno - 1][: node.col_offset]]
        after = [lines[node.end_lineno - 1][node.end_col_offset :], *lines[node.end_lineno :]]
        return b"".join([*before, text.encode(), *after]).decode()

    def __str__(self) -> str:
        return f"{self.id} {self.file}:{self.node.lineno}: {ast.unparse(self.node)}"


def find_mutants(file: str, tree: ast.Module) -> Iterator[Mutant]:
    """Yield the mutants of a module's functions and methods."""
    seen = Counter[str]()
    for top in tree.body:
        for function in top.body if isinstance(top, ast.ClassDef) else [top]:
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
                for node, constants in _find_conditions(function):
                    name = f"{file} {function.name} {ast.unparse(node)}"
                    seen[name] += 1
                    site = hashlib.sha256(f"{name} {seen[name]}".encode()).hexdigest()[:10]
                    # Without its assignment, the code would fail at once.
                    assigns = any(isinstance(part, ast.NamedExpr) for part in ast.walk(node))
                    for constant in [None] if assigns else constants:
                        yield Mutant(file, site, node, constant)


def _find_conditions(function):
    is_predicate = function.returns is not None and ast.unparse(function.returns) == "bool"
    for node in ast.walk(function):
        if isinstance(node, ast.If | ast.IfExp):
            yield from _split_clauses(node.test, [None] if node.orelse else [None, False])
        elif isinstance(node, ast.comprehension):
            for condition in node.ifs:
                yield from _split_clauses(condition, [None, True])
        elif isinstance(node, ast.Return) and is_predicate and node.value:
            yield from _split_clauses(node.value, [None])


def _split_clauses(node, constants):
    inner = node.operand if isinstance(node, ast.UnaryOp) else node
    if isinstance(inner, ast.BoolOp):
        for clause in inner.values:
            yield from _split_clauses(clause, [isinstance(inner.op, ast.And)])
    else:
        yield node, constants


def add_probes(file: str, source: str) -> str:
    """Return a module's source, in which each condition reports its value to `probe.record`."""
    tree = ast.parse(source)
    sites = {mutant.node: mutant.site for mutant in find_mutants(file, tree)}

    class Transformer(ast.NodeTransformer):
        def visit(self, node):
            self.generic_visit(node)
            if node not in sites:
                return node
            return ast.Call(ast.Name("_record"), [ast.Constant(sites[node]), node], [])

    Transformer().visit(tree)
    # After the docstring and the import from `__future__`.
    tree.body[2:2] = ast.parse("from tests.mutation.probe import record as _record").body
    return ast.unparse(tree)
