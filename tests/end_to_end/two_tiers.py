"""Manifests in which a new `web` becomes healthy only if it reaches the new `api`."""

from __future__ import annotations

SMALL = 'image = "REG/web:v1"; cpu = 0.1; memory = "64M"; bake = "1ms"'
CALLS_API = """health {
    command = ["/server", "fetch", "api", "3000", "/"]; interval = "1s"; deadline = "8s"
  }"""


def build_manifest(*, is_new: bool, web: str = "port = 3000", api: str = "") -> str:
    """The old `api` fails every request but its probes. `web` and `api` are further settings."""
    return f"""
service "api" {{
  {SMALL}; port = 3000; replicas = 2
  {api}
  env {{ FAIL_PERCENT = "{0 if is_new else 100}" }}
}}
service "web" {{
  {SMALL}
  {web}
  {CALLS_API if is_new else ""}
}}
"""
