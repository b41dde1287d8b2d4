"""Read the manual's database recipes, from which the tests of other pages start."""

from __future__ import annotations

import re

from tests.docs.sections import read_blocks

_VOLUME_RE = re.compile(r'(?ms)^  volume "[^"]+" \{\n.*?^  \}\n')


def read_recipe(anchor: str = "add-postgresql") -> str:
    """Return the manifest in a section of `databases.md`."""
    return read_blocks(f"docs/reference/databases.md#{anchor}", "hcl")[0].text


def apply_excerpt(manifest: str, excerpt: str) -> str:
    """Give the service `db` the name and the volume that an excerpt shows, as a reader would."""
    (volume,) = _VOLUME_RE.findall(excerpt)
    manifest = manifest.replace('service "db" {', excerpt.splitlines()[0])
    return _VOLUME_RE.sub(volume, manifest, count=1)
