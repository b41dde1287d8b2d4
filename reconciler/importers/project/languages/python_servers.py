"""The defaults of gunicorn and uvicorn behind the ingress."""

from __future__ import annotations

import re

from reconciler.importers.gunicorn_workers import SYNC_WORKERS_TODO, has_sync_workers
from reconciler.importers.project.checklist import INGRESS_NETWORKS, NETWORKS_ADVICE, Checklist
from reconciler.importers.project.directory import read_code
from reconciler.net.addresses import ClusterAddressPlan

_FIRST_VERSION_WITH_NETWORKS = {"gunicorn": (24, 1), "uvicorn": (0, 31)}
"""Older versions ignore a network in FORWARDED_ALLOW_IPS, or do not start with one."""
_LISTED_NODES = 32
_CONCURRENCY_OPTION_RE = re.compile(r"\s(-[wk]|--(workers|worker-class|threads)\b)")
_OTHER_WORKER_CLASS_RE = re.compile(
    r"(\s-k|worker.class)(?!\W*(sync|gthread|gevent|eventlet)\b)|import \*"
)
_CONCURRENCY_SETTING_RE = re.compile(r"\b(workers|worker_class|threads)\b|import \*")


def check_python_server(checklist: Checklist, requirements: str) -> None:
    """Set the server's defaults. `requirements` is the text of the dependency and lock files."""
    start = checklist.start
    has_gunicorn = "gunicorn" in start
    if has_gunicorn:
        checklist.removed_headers = ("SCRIPT_NAME", "PATH_INFO")
        if not _sets_own_concurrency(checklist):
            checklist.set_default(
                "GUNICORN_CMD_ARGS",
                "--threads=8",
                "With threads, a slow request delays no other. The code must be thread-safe.\n"
                "To opt out, set --threads=1. This overrides `threads` in a configuration file.",
            )
        _check_sync_workers(checklist)
    elif not re.search(r"uvicorn|fastapi run|\bpython", start):
        return
    if not _may_run_uvicorn(checklist, requirements):
        if has_gunicorn:
            checklist.set_default(
                "FORWARDED_ALLOW_IPS",
                "*",
                "Trust one hop, the ingress, to report HTTPS, also with --cidr or an outer proxy.\n"
                "Only gunicorn is safe with this value: it takes no client address from a header.",
            )
        return
    # An unpinned gunicorn may be old too, because its version depends on that of Python.
    if _accepts_networks("uvicorn", requirements) is False or (
        has_gunicorn and not _accepts_networks("gunicorn", requirements)
    ):
        plan = ClusterAddressPlan()
        trusted = ",".join(
            f"{plan.node_subnet_address(number, 1)},{plan.overlay_address(number)}"
            for number in range(1, _LISTED_NODES + 1)
        )
        advice = (
            f"These are nodes 1 to {_LISTED_NODES}. Change them after `mill init --cidr`, "
            "and add any outer proxy.\n"
            f"From gunicorn 24.1 and uvicorn 0.31 on, write networks: {INGRESS_NETWORKS}"
        )
    else:
        trusted = INGRESS_NETWORKS
        advice = NETWORKS_ADVICE
    reason = f"Trust the ingress to report HTTPS and the client's address.\n{advice}"
    checklist.set_default("FORWARDED_ALLOW_IPS", trusted, reason)


def _check_sync_workers(checklist: Checklist) -> None:
    project = checklist.project
    if "GUNICORN_CMD_ARGS" in project.variables:  # the user has yet to give its value
        return
    settings = [project.dockerfile]
    settings += [f"{name}={value}" for name, value, _ in checklist.defaults]
    if has_sync_workers(checklist.start, "\n".join(settings), project.directory):
        checklist.add_todo(SYNC_WORKERS_TODO)


def _may_run_uvicorn(checklist: Checklist, requirements: str) -> bool:
    """Return True if the project mentions uvicorn, or gunicorn's worker class is unknown."""
    project = checklist.project
    options, config = _read_gunicorn_settings(checklist)
    if config is None or _OTHER_WORKER_CLASS_RE.search(f"{options}\n{config}"):
        return True
    texts = [checklist.start, requirements, project.dockerfile, *project.dependencies]
    texts += [read_code(project.directory, "Procfile"), *project.sources.values()]
    return any("uvicorn" in text or "fastapi" in text for text in texts)


def _sets_own_concurrency(checklist: Checklist) -> bool:
    """Return True if the project may choose gunicorn's workers or threads."""
    project = checklist.project
    options, config = _read_gunicorn_settings(checklist)
    return bool(
        config is None
        or _CONCURRENCY_SETTING_RE.search(config)
        or _CONCURRENCY_OPTION_RE.search(options)
        or "WEB_CONCURRENCY" in checklist.start + project.dockerfile
        or "GUNICORN_CMD_ARGS" in project.variables
    )


def _read_gunicorn_settings(checklist: Checklist) -> tuple[str, str | None]:
    """Return gunicorn's options, and its configuration file, or None if that cannot be read."""
    project = checklist.project
    options = " ".join(re.findall(r"gunicorn.*", checklist.start.replace("\\\n", " ")))
    if named := re.search(r"\s(?:-c|--config)[= ]*(\S+)", options):
        path = named[1].removeprefix(f"{project.workdir}/")
        return options, read_code(project.directory, path) or None
    files = (code for path, code in project.sources.items() if path.endswith("gunicorn.conf.py"))
    return options, "\n".join(files)


def _accepts_networks(server: str, requirements: str) -> bool | None:
    return allows_version(server, _FIRST_VERSION_WITH_NETWORKS[server], requirements)


def allows_version(package: str, version: tuple[int, int], requirements: str) -> bool | None:
    """Return whether a package's pin reaches a version, or None if nothing limits the package."""
    limits = re.findall(
        rf"""\b{package}(?:"\s+version = "|": \{{[^}}]*"==|\s*= (?:\{{.*version = )?"[\^~=]*"""
        r"""|(?:\[[\w, ]*\])?(?: = ")?[ (]*(?:>[^,\n]*, *)?(?:==|~=|<=|(<)) *)(\d+)(?:\.(\d+))?""",
        requirements,
    )
    if not limits:
        return None
    highest = min((int(major), int(minor or 0) - bool(below)) for below, major, minor in limits)
    return highest >= version
