"""Generate seeded values that mill's validation accepts, to give them to their consumers."""

from __future__ import annotations

import json
import random
from collections.abc import Callable, Sequence

from reconciler.language.spec import ServiceSpec
from tests.language.manifests import read_texts
from tests.support.fuzz import EXAMPLE_MULTIPLIER

PRINTABLE = "".join(map(chr, range(32, 127)))


def quote(text: str) -> str:
    """Return `text` as a string literal of a manifest."""
    return json.dumps(text, ensure_ascii=False).replace("${", "$${").replace("%{", "%%{")


def random_text(rng: random.Random, parts: Sequence[str], longest: int) -> str:
    """Join random parts. Short texts and those of `longest` parts are the most likely."""
    return "".join(rng.choices(parts, k=rng.choice([1, 2, 3, 5, rng.randint(1, longest), longest])))


def generate_accepted_services(
    make_body: Callable[[random.Random], str], count: int
) -> list[ServiceSpec]:
    """Return `count` services from those of `make_body`'s results that the reader accepts."""
    rng, specs, count = random.Random(63), [], count * EXAMPLE_MULTIPLIER
    for _ in range(100 * count):
        result = read_texts(f'service "s" {{\nimage = "a"\nport = 80\n{make_body(rng)}\n}}')
        specs += () if result.problems else result.manifest.services
        if len(specs) == count:
            return specs
    raise AssertionError(f"the reader accepted only {len(specs)} of the generated services")
