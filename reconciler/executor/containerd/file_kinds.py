"""Tell a container's data from its code and its disposable files, mostly by their names."""

from __future__ import annotations

import re
from pathlib import PurePosixPath

DISPOSABLE_DIRECTORY_RE = re.compile(
    r"""(?isx)
    .*[/._-](te?mp|logs?|pids) | .*caches?_*
    # Runtime state, and the packages that a user installs from a console.
    | /(dev|proc|sys|run|\.mill-ephemeral) | /var/(run|lock) | /var/lib/(apt|dpkg|nginx|php)
    | (/usr(/local)?)?/(s?bin|lib(32|64|exec)?|include|share/(doc|man|info|locale))
    | .*/(node_modules|site-packages)
    # A browser creates this certificate store at its first HTTPS request, whatever its profile is.
    | .*/\.?pki/nssdb
    # Caches and console histories whose names do not say so.
    | .*/(\.(next|nuxt|npm|pm2|bundle|ipython|mongodb)|psysh|storage/framework|work/Catalina)
    """
)
DISPOSABLE_FILE_RE = re.compile(
    r"""(?isx)
    .*[._]log([.-]\d[\d._-]*)?(\.gz)? | nohup\.out | core(\.\d+)?
    | .*\.(te?mp|swp|cache|pid|lock|sock|py[co]|class) | .*-shm | lock\.mdb
    | \..*(hist|history|hsts?)(\.\w+)? | \.viminfo | \.dbshell | celerybeat-schedule.*
    """
)
PROGRAM_FILE_RE = re.compile(r"(?is).*\.(py|rb|php|[cm]?js|sh|pl|lua|[jw]ar|so|dll)")
CODE_FILE_RE = re.compile(PROGRAM_FILE_RE.pattern + r"|.*\.([jt]sx?|css|html?)")
PLACEHOLDER_FILE_RE = re.compile(
    r"(?i)\.(\w*keep|gitignore|htaccess|empty|placeholder|DS_Store)|README.*"
)
SAMPLE_FILE_RE = re.compile(r"(?is).*\.(png|jpe?g|gif|webp|avif|svg|pdf|txt|csv|mp[34])")
"""The files of an image that are known not to be code. Any other file may be."""


def is_disposable_directory(path: str) -> bool:
    """Return True if rescues ignore a directory, or one that contains it."""
    directories = (path, *map(str, PurePosixPath(path).parents))
    return any(map(DISPOSABLE_DIRECTORY_RE.fullmatch, directories))
