"""Write one TODO for each cause, however many services it affects."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from reconciler.importers.manifest_writer import TODO_PREFIX, ManifestOutputBlock


class _Occurrence(NamedTuple):
    workload: str
    notes: list[str]
    text: str


def merge_repeated_todos(workloads: list[ManifestOutputBlock]) -> None:
    """Keep the first TODO of each cause, name the other workloads in it, and point them to it."""
    by_cause: dict[str, list[_Occurrence]] = defaultdict(list)
    for workload in workloads:
        for cause, notes, text in _list_todos(workload):
            by_cause[cause].append(_Occurrence(workload.label, notes, text))
    for first, *others in by_cause.values():
        repeats = [item for item in others if item.workload != first.workload]
        if not repeats:
            continue
        also = (
            f"This also applies to {', '.join(dict.fromkeys(item.workload for item in repeats))}."
        )
        first.notes[first.notes.index(first.text)] += (
            f"\n{also}" if "\n" in first.text else f" {also}"
        )
        pointer = f"See also the notes of {first.workload}."
        for _, notes, text in repeats:
            notes.remove(text)
            if pointer not in notes:
                notes.append(pointer)


def _list_todos(
    block: ManifestOutputBlock, is_nested: bool = False
) -> Iterator[tuple[str, list[str], str]]:
    """Yield each TODO with its cause and the list that holds it.

    The same text has the same cause, unless it is about "this" nested block.
    """
    for notes in (block.notes, *block.above.values()):
        for text in notes:
            if text in block.causes:
                yield block.causes[text], notes, text
            elif text.startswith(TODO_PREFIX) and not (
                is_nested and text.startswith(f"{TODO_PREFIX}this ")
            ):
                yield text, notes, text
    for inner in block.blocks:
        yield from _list_todos(inner, is_nested=True)
