"""`mill bisect`: find the first commit that fails a check, by running commits as previews."""

from __future__ import annotations

import asyncio
import os
import shutil
import sys
from collections.abc import Collection, Sequence
from contextlib import aclosing
from typing import NamedTuple

import click

from reconciler.api.calls.services import ShowService
from reconciler.api.calls.sources import ShowSource
from reconciler.cli.api_requests import run_with_client, send_call
from reconciler.cli.commands.completion import complete_service_names
from reconciler.cli.commands.git_remote import run_git
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import (
    SHORT_COMMIT_CHARS,
    print_json,
    print_lines,
    print_notice,
    sanitize_line,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names
from reconciler.errors import Conflict, MillError, NotFound
lazy from reconciler.api.client import Client
lazy from reconciler.api.client.connection import NoResponseError, RequestRejectedError
lazy from reconciler.api.sse import cancel_and_wait
lazy from reconciler.api.types.rows import RouteRow
lazy from reconciler.api.types.sources import GitSourceResponse
lazy from reconciler.language.suffixed_names import suffixed_name

EXIT_GOOD, EXIT_SKIP = 0, 125
"""Exit codes of a check, as in `git bisect run`. Any other code marks the commit as bad."""
UNTESTABLE_STATUSES = (404, 409, 422)
"""HTTP statuses that mean a commit cannot run as a preview."""


class _BisectJob(NamedTuple):
    """The inputs of a `mill bisect` search: the service, its git source, the commits (newest first)
    and the check command.

    `routed` is True if the running version of the service has a route.
    """

    service: str
    source: str
    commits: list[str]
    check: tuple[str, ...]
    routed: bool


@click.command("bisect", cls=MillCommand)
@click.argument("service", shell_complete=complete_service_names)
@click.argument("check", nargs=-1, required=True)
@click.option(
    "--good", metavar="COMMIT", help="Commit known to pass (default: search older commits)"
)
@click.option("--bad", metavar="COMMIT", help="Commit known to fail (default: the deployed commit)")
@pass_settings
@accept_short_names("workload", "changes", "service")
def bisect_commits(
    settings: CliSettings, service: str, check: tuple[str, ...], good: str | None, bad: str | None
) -> None:
    """Find the first commit that fails a check.

    Run it in a clone of the service's repository. Each commit under test is deployed as a temporary
    preview. CHECK runs on this computer, with MILL_URL set to the URL of SERVICE in the preview and
    MILL_SERVICE to its name for `mill run` and `mill exec`.

    Arguments:
      SERVICE: Service to test
      CHECK: Command that exits with 0 for a good commit, 125 to skip it, and any other code for a
        bad one

    Examples:
      mill bisect web -- ./check.sh
      mill bisect web --good v1.4 -- sh -c 'curl -fsS "$MILL_URL"'

    See also:
      docs/reference/previews.md#bisect-find-the-first-bad-commit
    """
    if shutil.which(check[0]) is None:
        raise NotFound(
            f"command {check[0]} not found",
            hint="use ./NAME for a program in the current directory",
        )
    running = send_call(settings, ShowService(service)).value
    source = running.owner
    if source == "manual":
        raise Conflict(
            f"cannot bisect {service}: it is not deployed from a git source",
            hint="list sources with: mill git list",
        )
    source_info = send_call(settings, ShowSource(source)).value
    _check_source(service, source_info)
    bad = bad or source_info.applied
    if not bad:
        raise Conflict(
            f"cannot bisect: source {source} has not deployed a commit yet",
            hint="specify a failing commit with --bad COMMIT",
        )
    # Follow first parents: they are the branch's earlier heads, which is what was deployed.
    commits = run_git(
        "rev-list",
        "--first-parent",
        bad,
        *([f"^{good}"] if good else []),
        "--",
        hint="run this command in a clone of the repository, after git fetch",
    ).split()
    if not commits:
        raise click.UsageError("cannot bisect: the good commit must be older than the bad one")
    if running.routes and source_info.previews and (password := source_info.previews.password):
        print_notice(
            settings,
            f"  warning: previews need the password from secret {sanitize_line(password.secret)}; "
            "unless the check sends it, as with `curl -u USER:PASSWORD`, every commit looks bad",
        )
    job = _BisectJob(service, source, commits, check, routed=bool(running.routes))
    first, skipped = run_with_client(
        settings,
        lambda client: _find_first_bad_commit(
            settings, client, job, len(commits) if good else None
        ),
    )
    if settings.json:
        print_json({"commit": first, "untried": skipped})
        return
    print_lines(
        [
            f"  {first[:SHORT_COMMIT_CHARS]} is the first bad commit"
            + (
                ", unless it is one of these skipped "
                f"commits: {' '.join(commit[:SHORT_COMMIT_CHARS] for commit in skipped)}"
                if skipped
                else ""
            ),
            "",
            *map(
                sanitize_line, run_git("show", "--stat", "--first-parent", "-m", first).splitlines()
            ),
        ]
    )


def _check_source(service: str, source: GitSourceResponse) -> None:
    """Raise Conflict if the git source cannot deploy its commits as previews (temporary
    environments), which bisecting needs.
    """
    if source.preview:
        raise Conflict(
            f"cannot bisect: {service} belongs to a preview of {source.preview.of}",
            hint="specify that source's service instead, and the commit with --bad COMMIT",
        )
    if not source.previews:
        raise Conflict(
            f"cannot bisect {service}: commits run as previews, and source {source.name} has none",
            hint=f"enable them with: mill git previews {source.name} --branches none --host "
            "'*.preview.example.com', and --secrets NAMES if the services use secrets",
        )


def find_service_http_url(routes: Sequence[RouteRow]) -> str:
    """Return the URL of the service's plainest HTTP route, or "" if it has no route.

    Prefers routes without a redirect, maintenance page or wildcard host, and then the shortest
    path.
    """
    best = min(
        routes,
        default=None,
        key=lambda route: (
            bool(route.redirect),
            bool(route.maintenance),
            "*" in route.host,
            len(route.path),
        ),
    )
    return best.url if best else ""


async def _find_first_bad_commit(
    settings: CliSettings, client: Client, job: _BisectJob, good: int | None
) -> tuple[str, list[str]]:
    """Bisect the commits and return the first one that fails the check.

    Also returns the older commits that could not be tested, any of which could be the real first
    failure.
    """
    bad = -1
    skipped = set[int]()
    position: int | None = 0
    while position is not None:
        commit = job.commits[position]
        print_notice(settings, "  " + run_git("log", "-1", "--format=%h %s", commit))
        output = sys.stderr if settings.json else None
        code, reason = (
            await _test_commit(client, job, commit, output)
            or await _test_commit(client, job, commit, output)
            or (EXIT_SKIP, "its preview was removed during both attempts")
        )
        if code == EXIT_SKIP:
            skipped.add(position)
        elif code == EXIT_GOOD:
            good = position
        else:
            bad = position
        verdict = {EXIT_GOOD: "good", EXIT_SKIP: f"cannot be tested: {reason}"}.get(
            code, f"bad ({code})"
        )
        if bad < 0 and code == EXIT_SKIP:
            raise Conflict(
                f"cannot start bisecting: commit {commit[:SHORT_COMMIT_CHARS]} {verdict}",
                hint="specify a failing commit that can be deployed with --bad COMMIT",
            )
        if bad < 0:
            raise Conflict(
                f"cannot bisect: the check passes at {commit[:SHORT_COMMIT_CHARS]}, which was "
                "expected to be bad",
                hint="specify a failing commit with --bad COMMIT",
            )
        position = next_commit_index_to_test(bad, good, len(job.commits), skipped)
        print_notice(settings, f"    {verdict}")
    if good is None:
        raise MillError(
            "no good commit found: the check fails at every commit that can be tested",
            hint="check that the command can succeed, or pass an older commit with --good COMMIT",
        )
    return job.commits[bad], [job.commits[index] for index in sorted(skipped) if index > bad]


def next_commit_index_to_test(
    bad: int, good: int | None, count: int, skipped: Collection[int]
) -> int | None:
    """Return the index of the next commit to test, counted from the newest, or None if no candidate
    remains. Until a good commit is known, the distance doubles at each step.
    """
    midpoint = 2 * bad + 1 if good is None else (bad + good) // 2
    candidates = set(range(bad + 1, count if good is None else good)) - set(skipped)
    return min(candidates, key=lambda index: (abs(index - midpoint), index), default=None)


async def _test_commit(
    client: Client, job: _BisectJob, commit: str, output: object
) -> tuple[int, str] | None:
    """Deploy a commit as a temporary preview and run the user's check command against it. Returns
    the check's exit code and the reason to show if the commit is skipped.

    The code is EXIT_SKIP if the commit cannot run. Returns None if the preview was removed
    meanwhile, for example after a leader change.
    """
    try:
        async with aclosing(client.deploy_commit_preview(job.source, commit)) as events:
            async for event in events:
                if event.event == "failed":
                    return EXIT_SKIP, event.step.reason
                if event.is_final_event:
                    break
            name = suffixed_name(job.service, commit[:SHORT_COMMIT_CHARS])
            url = find_service_http_url((await client.call(ShowService(name))).routes or ())
            if not url and job.routed:
                return EXIT_SKIP, f"{job.service} has no route in this commit"
            if not url:  # a worker or a database is tested through the only entry point, if any
                preview = (
                    await client.call(
                        ShowSource(suffixed_name(job.source, commit[:SHORT_COMMIT_CHARS]))
                    )
                ).preview
                url = preview.urls[0] if preview and len(preview.urls) == 1 else ""
            process = await asyncio.create_subprocess_exec(
                *job.check,
                stdout=output,  # type: ignore[arg-type]  # a file, or inherited
                env={
                    **os.environ,
                    "MILL_SERVICE": name,
                    "MILL_URL": url,
                },
            )
            check_exit = asyncio.ensure_future(process.wait())
            preview_end = asyncio.ensure_future(anext(events, None))
            try:
                await asyncio.wait({check_exit, preview_end}, return_when=asyncio.FIRST_COMPLETED)
                if preview_end.done():
                    return None
                return check_exit.result(), f"the check exited with {EXIT_SKIP}"
            finally:
                if process.returncode is None:
                    process.kill()
                await cancel_and_wait(check_exit)
                await cancel_and_wait(preview_end)
    except NoResponseError:
        return None
    except RequestRejectedError as error:
        if error.status not in UNTESTABLE_STATUSES:
            raise
        return EXIT_SKIP, f"{error}; {error.hint}" if error.hint else str(error)
