"""`mill buildkit install`: provide BuildKit for an installation that came without it."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import click

from reconciler.cli.options import MillGroup, pass_settings
from reconciler.cli.output import print_success
from reconciler.cli.platform_check import require_linux
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError
lazy from reconciler.buildkitd import compiler


@click.group("buildkit", cls=MillGroup)
def buildkit_command_group() -> None:
    """Manage BuildKit, which builds images on this machine.

    Examples:
      mill buildkit install
    """


@buildkit_command_group.command("install")
@pass_settings
def install_buildkit(settings: CliSettings) -> None:
    """Compile BuildKit and install it next to mill.

    Needed only after `pip install`: the Debian package includes BuildKit. Compiling needs Go and
    takes some minutes, once for each version. A running node uses it without a restart.

    Examples:
      mill buildkit install

    See also:
      docs/reference/install.md#install-without-the-package
    """
    require_linux("buildkit install")
    directory = Path(sys.prefix) / "bin"
    program = directory / "buildkitd"
    if program.is_symlink() or not program.exists():  # a regular file belongs to a package
        if not os.access(directory, os.W_OK):
            raise MillError(
                "cannot install BuildKit: the directory is not writable",
                at=str(directory),
                hint="run it as root: sudo mill buildkit install",
            )
        with compiler.announce_installation():
            compiler.create_buildkitd_symlink(compiler.ensure_compiled("buildkitd"), directory)
    print_success(settings, {"path": str(program)}, lambda: [f"  BuildKit is installed: {program}"])
