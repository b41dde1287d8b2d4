"""Build images from the Debian packages that are installed on this machine."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable
from pathlib import Path

from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer
from tests.images.busybox import find_busybox
from tests.images.libraries import list_libraries
from tests.proof.postgres_upgrade import (
    DEBIAN_BIN_DIR,
    DEBIAN_SHARE_DIR,
    ENTRYPOINT,
    build_postgres_layer,
)

MARIADB, REDIS = Path("/usr/sbin/mariadbd"), Path("/usr/bin/redis-check-rdb")
"""Debian's `redis-server` is a link to the latter, which acts according to its name."""
PYTHON = Path("/usr/bin/python3")
DEBIAN_PACKAGES_DIR = Path("/usr/lib/python3/dist-packages")
PYTHON_PACKAGES = (
    *("psycopg", "psycopg_pool", "redis", "pymysql", "grpc", "urllib3"),
    *("typing_extensions.py", "six.py", "async_timeout", "deprecated", "wrapt", "packaging"),
)
PROGRAMS = (Path(__file__).with_name("callers.py"), Path(__file__).with_name("servers.py"))
UNUSED_PYTHON_RE = re.compile(r"/(__pycache__|test|idlelib|tkinter|lib2to3|pydoc_data|config-.*)/")
MARIADB_ENTRYPOINT = """set -e
set -- --user=root --datadir=/data/db --socket=/tmp/socket --innodb-log-file-size=8M
# The settings of Debian's 50-server.cnf, except its paths and the loopback address.
set -- "$@" --expire-logs-days=10 --character-set-server=utf8mb4
set -- "$@" --collation-server=utf8mb4_general_ci
if [ ! -d /data/db ]; then
  mkdir /data/db
  { echo 'create database mysql;'; echo 'use mysql;'; echo 'set @auth_root_socket=NULL;'
    cd /usr/share/mysql
    cat mysql_system_tables.sql mysql_performance_tables.sql mysql_system_tables_data.sql
  } | mariadbd "$@" --bootstrap
fi
echo "create user if not exists app;" > /tmp/init.sql
exec mariadbd "$@" --init-file=/tmp/init.sql
"""


def find_missing_files() -> list[Path]:
    required = DEBIAN_BIN_DIR, MARIADB, REDIS, *map(DEBIAN_PACKAGES_DIR.joinpath, PYTHON_PACKAGES)
    return [path for path in required if not path.exists()]


def build_postgres_image() -> BuiltTestImage:
    """Return PostgreSQL with the official image's data path and stop signal, open to all hosts."""
    layer = build_postgres_layer(DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, DEBIAN_BIN_DIR.with_name("lib"))
    script = f"{ENTRYPOINT.rstrip()} -c hba_file=/pg_hba.conf"
    settings = [
        LayerFile("entrypoint", script.encode()),
        LayerFile("pg_hba.conf", b"host all all all trust\n"),
    ]
    env = ["PATH=/bin", f"BIN={DEBIAN_BIN_DIR}", "PGDATA=/var/lib/postgresql/data"]
    config = {"Entrypoint": ["sh", "/entrypoint"], "Env": env, "StopSignal": "SIGINT"}
    return build_image([layer, build_layer(settings)], config)


def build_mariadb_image() -> BuiltTestImage:
    share = Path("/usr/share/mysql")
    files = _copy_with_libraries([MARIADB, *share.glob("mysql_*.sql"), *share.glob("english/*")])
    busybox = find_busybox().read_bytes()
    files += [LayerFile(f"bin/{name}", busybox, 0o755) for name in ("sh", "cat", "mkdir")]
    files += [LayerFile("entrypoint", MARIADB_ENTRYPOINT.encode())]
    config = {"Entrypoint": ["sh", "/entrypoint"], "Env": ["PATH=/bin:/usr/sbin"]}
    return build_image([build_layer(files)], config)


def build_redis_image() -> BuiltTestImage:
    files = [*_copy_with_libraries([REDIS]), LayerFile("redis-server", REDIS.read_bytes(), 0o755)]
    command = ["/redis-server", "--protected-mode", "no", "--save", ""]
    return build_image([build_layer(files)], {"Entrypoint": command})


def build_python_image(
    packages: tuple[str, ...] = PYTHON_PACKAGES,
    programs: tuple[Path, ...] = PROGRAMS,
    tag: str = "",
) -> BuiltTestImage:
    """Return Python with these libraries and programs. Each `tag` gives another digest."""
    config = {"Entrypoint": [str(PYTHON)], "Labels": {"tag": tag}}
    return build_image([_build_python_layer(packages, programs)], config)


@functools.cache
def _build_python_layer(packages: tuple[str, ...], programs: tuple[Path, ...]) -> tuple[bytes, str]:
    roots = (Path("/usr/lib", PYTHON.resolve().name), *map(DEBIAN_PACKAGES_DIR.joinpath, packages))
    paths = [
        path
        for root in roots
        for path in (root, *root.rglob("*"))
        if path.is_file() and not UNUSED_PYTHON_RE.search(str(path))
    ]
    # psycopg asks ldconfig for the path of libpq.
    paths += [PYTHON, Path("/sbin/ldconfig"), Path("/etc/ld.so.cache")]
    paths += Path("/lib").glob("*/libpq.so.5")
    files = [LayerFile(program.name, program.read_bytes()) for program in programs]
    return build_layer([*_copy_with_libraries(paths), *files])


def _copy_with_libraries(paths: Iterable[Path]) -> list[LayerFile]:
    """Return the files and the libraries that they load, at the host's paths, and `/tmp`."""
    paths = set(paths)
    binaries = [path for path in paths if path.suffix in ("", ".so", ".5")]
    files = [LayerFile("tmp", mode=0o1777, is_directory=True)]
    for path in paths.union(list_libraries(*binaries)):
        # Ship compiled modules, or each start would spend seconds on compiling them.
        compiled = path.suffix == ".py" and [
            *path.parent.glob(f"__pycache__/{path.stem}.*[0-9].pyc")
        ]
        source, target = (compiled[0], path.with_suffix(".pyc")) if compiled else (path, path)
        files.append(LayerFile(str(target)[1:], source.read_bytes(), 0o755))
    return files
