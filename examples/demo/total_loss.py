"""Demo step: lose every node, and rebuild the cluster from its backup store."""

from __future__ import annotations

import asyncio
import json
import time
from datetime import UTC, datetime
from typing import TYPE_CHECKING

from examples.demo.output import DemoError, print_line
from examples.demo.stack import check_order_restored

if TYPE_CHECKING:
    from examples.demo.__main__ import Demo

BACKUP_TIMEOUT_S = 120


async def prepare_for_total_loss(demo: Demo) -> str:
    """Keep the backup password, and return a new token once a cluster backup holds it."""
    password = await demo.capture_output("mill", "volume", "store", "--show-password")
    (demo.directory / "password.txt").write_text(password)
    token = await demo.capture_output("mill", "--quiet", "token", "create", "--name", "ada")
    changed_at, started_at = datetime.now(UTC), time.monotonic()
    print_line("  (created a token; the cluster backs itself up within a minute of any change)")
    while time.monotonic() - started_at < BACKUP_TIMEOUT_S:
        store = json.loads(await demo.capture_output("mill", "--json", "volume", "store"))
        backup = store["cluster_backup"]
        if backup and datetime.fromisoformat(backup) > changed_at and not store["without_image"]:
            return token.strip()
        await asyncio.sleep(1)
    raise DemoError(f"the cluster was not backed up within {BACKUP_TIMEOUT_S} s: {store}")


async def show_rebuild(demo: Demo, token: str) -> None:
    """Rebuild the lost cluster on an empty one, and check its data and its token."""
    store = str(demo.directory / "backups")
    await demo.run("mill", "restore", "--from", store, "--password-file", "password.txt")
    await check_order_restored(demo, demo.port(1, 4))
    await demo.run("mill", "--token", token, "services", display_as="mill --token $ADA services")
