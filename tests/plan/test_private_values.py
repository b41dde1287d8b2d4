"""Each setting is public or private, and no quote of a program's own words stays in a reason."""

from __future__ import annotations

import pytest

from reconciler.executor.containerd.client import translate_runc_error
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA, TASK_SCHEMA
from reconciler.plan.access.private_values import HIDDEN, hide_quotes, hide_setting

PUBLIC = """
aliases bake capabilities cpu cpu_max depends_on devices disposable_paths drop_capabilities env_file
follow groups hostname image init listen max_parallel max_unavailable memory memory_max network
no_new_privileges nodes overlap per_node port privileged pull read_only registry_auth replicas run
schedule seccomp shm_size singleton standby start_within stop_signal stop_timeout strategy timeout
timezone tmpfs user watch watch_errors workdir
"""


def test_only_the_listed_settings_are_public() -> None:
    schemas = SERVICE_SCHEMA, TASK_SCHEMA
    names = {name for schema in schemas for name in (*schema.attributes, *schema.blocks)}
    assert {name for name in names if hide_setting(name, "a") == "a"} == {*PUBLIC.split()}
    assert (hide_setting("env.A", "a"), hide_setting("env.A", "")) == (HIDDEN, "")


@pytest.mark.parametrize(
    ("text", "shown"),
    [
        (
            "the startup command /pw exited with code 3: pw\npw",
            "the startup command exited with code 3",
        ),
        ("The health command pw timed out after 2 s", "The health command timed out"),
        ("cannot run the health command pw: pw", "cannot run the health command"),
        ("GET /pw?pw returned 400: the application rejects the host a: pw", "GET returned 400"),
        ("GET / has too many redirects, the last to /pw", "GET has too many redirects"),
        ("port 80 does not speak HTTP: illegal status line: pw", "port 80 does not speak HTTP"),
        (translate_runc_error('exec: "run pw": stat pw'), "executable not found in the image"),
        ("cannot be built: RUN login pw: exit status 1", "cannot be built"),
        ("backup command pw exited with code 1: pw", "backup command exited with code 1"),
        ("run: mill git set prod --unset-var a --var b=pw", "run: mill git set prod"),
    ],
)
def test_reason_keeps_its_status_and_loses_its_quote(text: str, shown: str) -> None:
    assert hide_quotes(f"web: {text}") == f"web: {shown} {HIDDEN}"
