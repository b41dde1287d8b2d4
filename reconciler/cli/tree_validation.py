"""Validate the manifests of several directories, without knowing which of them a source reads.

One source may read the whole tree, or each directory may have its own. So a problem is an error
only if it occurs in every such layout, and a warning otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from functools import cache
from pathlib import Path

from msgspec.structs import replace

from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.symbol_table import SymbolTable
from reconciler.language.top_level_blocks import (
    SyntaxTreeCache,
    collect_top_level_blocks,
    parse_manifest_files,
)

ReadManifests = Callable[[Mapping[str, bytes], Mapping[str, str]], ManifestReadResult]


def validate_tree(
    named: Mapping[str, bytes],
    nested: Mapping[str, bytes],
    values: Mapping[str, str],
    read: ReadManifests,
) -> tuple[list[ManifestReadResult], list[Problem]]:
    """Return the results, whose problems are the errors, and the warnings.

    `named` are the files that `mill deploy` would read, and `nested` are the others.
    """
    files = {**named, **nested}
    whole = read(files, values)
    if not (nested and whole.problems):
        return [whole], []

    @cache
    def read_part(names: frozenset[str]) -> ManifestReadResult:
        if names == files.keys():
            return whole
        part = {name: files[name] for name in names}
        result = read(part, values)
        foreign = values.keys() & {*whole.variable_names} - {*result.variable_names}
        return read(part, {k: values[k] for k in values.keys() - foreign}) if foreign else result

    results = [read_part(frozenset(named))] if named else []
    for directory in sorted({Path(name).parent for name in nested}):
        own = {name: data for name, data in nested.items() if Path(name).parent == directory}
        result = read_part(frozenset(own))
        errors = [item for item in result.problems if not _may_depend_on_variables(item, files)]
        for ancestor in (directory, *directory.parents):
            if errors:
                below = (name for name in files if Path(name).is_relative_to(ancestor))
                errors = _keep_recurring(errors, read_part(frozenset(below)))
        problems = tuple(dict.fromkeys((*_find_syntax_problems(own), *errors)))
        results.append(replace(result, problems=problems, omitted=result.omitted if errors else 0))
    if named and any(result.problems for result in results[1:]):
        # A broken file may declare what the named ones lack.
        results[0] = replace(
            results[0], problems=tuple(_keep_recurring(results[0].problems, whole))
        )
    reported = {problem.location for result in results for problem in result.problems}
    return results, [problem for problem in whole.problems if problem.location not in reported]


def _keep_recurring(problems: Collection[Problem], wider: ManifestReadResult) -> list[Problem]:
    """Return the problems that a wider reading has too, or all if it stopped at a limit."""
    if wider.omitted or not wider.positions:
        return list(problems)
    locations = {problem.location for problem in wider.problems}
    return [problem for problem in problems if problem.location in locations]


def _may_depend_on_variables(problem: Problem, files: Mapping[str, bytes]) -> bool:
    """Return True if a source's `--var` may fix a problem. No value fixes an unknown name."""
    return b"var." in files.get(problem.file, b"") and not problem.message.startswith("unknown ")


def _find_syntax_problems(files: Mapping[str, bytes]) -> tuple[Problem, ...]:
    symbols = SymbolTable()
    collect_top_level_blocks(symbols, parse_manifest_files(symbols, files, SyntaxTreeCache()))
    return symbols.collect_problems()[0]
