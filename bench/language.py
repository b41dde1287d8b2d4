"""Time the parsing of a manifest, compared with the bare HCL grammar.

mill's time includes the text checks, the schema, the checks across services and the hashes.
python-hcl2 parses the same text with newlines for `;`.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Callable
from functools import partial

import hcl2

from bench.figures import Baseline, Figure, rounds, run_benchmark
from reconciler.language.read import read_manifest
from reconciler.language.spec import spec_hash

SERVICES = 100
PARSING = Figure(
    f"parsing {SERVICES} services", "s", (Baseline("the bare grammar of `python-hcl2`"),)
)
SERVICE_TEMPLATE = """service "web-{n}" {{
  image = "registry.example.com/web:v1"
  port = 3000; replicas = 2; cpu = 0.5; memory = "512M"
  env {{ DATABASE_URL = "${{secret(db.url)}}"; MODE = "production" }}
  health {{ path = "/health"; interval = "5s" }}
  route "app-{n}.example.com" {{ path = "/" }}
}}
"""


def parse_and_hash(files: dict[str, bytes]) -> None:
    result = read_manifest(files)
    assert not result.problems
    for service in result.manifest.services:
        spec_hash(service)


def time_call(work: Callable[[], object]) -> float:
    gc.collect()
    started_at = time.process_time()
    work()
    return time.process_time() - started_at


def main() -> None:
    text = "\n".join(SERVICE_TEMPLATE.format(n=n) for n in range(SERVICES))
    parsers = (
        partial(parse_and_hash, {"app.mill": text.encode()}),
        partial(hcl2.parses_to_tree, text.replace("; ", "\n")),
    )
    for parse in parsers:
        parse()  # The first call loads the grammar.
    for _ in rounds(budget_s=3):
        PARSING.record(*map(time_call, parsers))


if __name__ == "__main__":
    run_benchmark(main)
