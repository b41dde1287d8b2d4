"""Time manifest parsing for 1 to 1,000 services, compared with the bare HCL grammar.

Run: python -m bench.language. Prints medians over several runs. `ratio` is mill's time (text
checks, syntax tree, schema, cross-service checks, hashes) divided by python-hcl2's time to parse
the same text with newlines for `;`, in the same process. The last line times a read of unchanged
files through the child process.
"""

from __future__ import annotations

import asyncio
import gc
import statistics
import sys
import time
from collections.abc import Callable

import hcl2

from bench.cleanup import treat_termination_as_interrupt
from bench.figures import compare_durations, publish
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.language.read import read_manifest
from reconciler.language.spec import spec_hash

SERVICE_TEMPLATE = """service "web-{n}" {{
  image = "registry.example.com/web:v1"
  port = 3000; replicas = 2; cpu = 0.5; memory = "512M"
  env {{ DATABASE_URL = "${{secret(db.url)}}"; MODE = "production" }}
  health {{ path = "/health"; interval = "5s" }}
  route "app-{n}.example.com" {{ path = "/" }}
}}
"""


def build_manifest_text(services: int) -> str:
    return "\n".join(SERVICE_TEMPLATE.format(n=n) for n in range(services))


def parse_and_hash(files: dict[str, bytes]) -> None:
    result = read_manifest(files)
    assert not result.problems
    for service in result.manifest.services:
        spec_hash(service)


def median_ms(work: Callable[[], object], times: int) -> float:
    samples_ms = []
    for _ in range(times):
        gc.collect()
        started_at = time.perf_counter()
        work()
        samples_ms.append((time.perf_counter() - started_at) * 1000)
    return statistics.median(samples_ms)


async def time_cached_reads_ms(files: dict[str, bytes]) -> tuple[float, float]:
    """Return the milliseconds of the first read and of each repeated read of the same files."""
    reader = ParserPool()
    try:
        await reader.parse_manifest({"warm.mill": b""}, {})
        started_at = time.perf_counter()
        first = await reader.parse_manifest(files, {})
        first_ms = (time.perf_counter() - started_at) * 1000
        assert not first.problems
        started_at = time.perf_counter()
        for _ in range(100):
            await reader.parse_manifest(files, {})
        return first_ms, (time.perf_counter() - started_at) * 10
    finally:
        await reader.close()


def main() -> None:
    hcl2.parses_to_tree("a = 1")
    print(f"{'services':>8} {'mill ms':>9} {'grammar ms':>11} {'ratio':>6}")
    sizes = [1, 10, 100, 1000] if "--quick" not in sys.argv else [1, 10]
    medians_s = {}
    for services in sizes:
        text = build_manifest_text(services)
        hcl_text = text.replace("; ", "\n")
        # 256 KiB is the most one file may hold.
        files = {f"{at}.mill": build_manifest_slice(at, services) for at in range(0, services, 500)}
        times = 15 if services <= 100 else 3
        mill = median_ms(lambda files=files: parse_and_hash(files), times)
        grammar_ms = median_ms(lambda hcl_text=hcl_text: hcl2.parses_to_tree(hcl_text), times)
        print(f"{services:>8} {mill:>9.1f} {grammar_ms:>11.1f} {mill / grammar_ms:>6.2f}")
        medians_s[services] = ([mill / 1e3], [grammar_ms / 1e3])
    first, cached_ms = asyncio.run(
        time_cached_reads_ms({"app.mill": build_manifest_text(100).encode()})
    )
    print(
        f"100 services through the child process: first {first:.1f} ms, unchanged "
        f"{cached_ms:.3f} ms"
    )
    for services in sizes[-2:]:
        mill_s, grammar_s = medians_s[services]
        publish(
            compare_durations(
                f"parsing {services:,} services",
                mill_s,
                "the bare grammar of `python-hcl2`",
                grammar_s,
            )
        )


def build_manifest_slice(start: int, services: int) -> bytes:
    return "\n".join(
        SERVICE_TEMPLATE.format(n=n) for n in range(start, min(start + 500, services))
    ).encode()


if __name__ == "__main__":
    treat_termination_as_interrupt()
    main()
