"""`mill images repair`: repair the unpacked images of the node on this machine."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import click
import msgspec

from reconciler.cli import contexts
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import format_count, print_notice, print_success, sanitize_line, warn
from reconciler.cli.platform_check import require_linux
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict
lazy from reconciler.executor.containerd.layer_repair import ImageRepair, repair_images
lazy from reconciler.machine.installation import NodeInstallation
lazy from reconciler.machine.teardown import create_containerd_client


@click.command("repair", cls=MillCommand)
@pass_settings
def repair_local_images(settings: CliSettings) -> int:
    """Replace damaged files of the images on this node.

    Restarts nothing. Exits with 1 if an image could not be checked.

    Examples:
      mill images repair
    """
    require_linux("images repair")
    refusal = Conflict(
        "cannot repair images: this needs root on a node that mill init or mill join set up",
        hint="on the affected node, run: sudo mill images repair",
    )
    if os.geteuid() != 0:  # only root can read the node's context
        raise refusal
    data = contexts.resolve_cluster_context(settings).data
    installation = NodeInstallation(Path(data or contexts.MACHINE_DATA_DIR))
    if not installation.config_path.exists():
        raise refusal
    results: list[ImageRepair] = []

    async def repair() -> None:
        async with create_containerd_client(installation.load_config()) as client:
            async for result in repair_images(client):
                results.append(result)
                if result.error:
                    warn(sanitize_line(f"cannot check {result.image}: {result.error}"), settings)
                else:
                    line = f"{result.image}: {format_count(result.repaired_files, 'file')} repaired"
                    print_notice(settings, f"  {sanitize_line(line)}")

    print_notice(settings, "  comparing this node's images with their downloads...", err=True)
    asyncio.run(repair())
    advice = []
    if any(result.repaired_files for result in results):
        advice.append("  restart the services that use a repaired image: mill restart SERVICE")
    print_success(settings, {"images": msgspec.to_builtins(results)}, lambda: advice)
    return int(any(result.error for result in results))
