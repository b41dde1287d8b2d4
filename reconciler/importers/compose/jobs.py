"""Decide which Compose services run to completion, and when the resulting tasks run."""

from __future__ import annotations

import re

from reconciler.importers.compose.ports import is_referenced_by_others
from reconciler.importers.manifest_writer import ImportedService
from reconciler.importers.yaml_loader import as_mapping

_ONE_OFF_JOB_RE = re.compile(
    r"(?i)(^|[^a-z])(migrat\w*|seed(er|s)?|(?<!dumb-)(?<!docker-)init(iali[sz]er?|db)?|setup|"
    r"bootstrap|provision\w*|collectstatic|create[-_]?(buckets?|db|site|(super)?user|admin)|"
    r"one-?(shot|off)|db[:_-]prepare|upgrade|configurator|fixtures|loaddata)([^a-z]|$)"
)
_EXITING_COMMAND_RE = re.compile(
    r"(\S*/)?(true|echo|exit|chown|chmod|mkdir|cp|touch|mc|psql|createdb|pg_restore)(\s|$)"
    r"(?!.*\s[|&]\s)"
)
_LONG_RUNNING_RE = re.compile(
    r"(?i)(?<![a-z])(serve|server|runserver|gunicorn|uvicorn|puma|start|nginx|\w*worker|work|"
    r"sidekiq|celery|beat|scheduler?|crond?|consumer?|daemon|watch|listen(er)?|queue|horizon|"
    r"supervisord|php-fpm|infinity|tail -f|while (true|:|sleep)|done$)(?![a-z])"
)
_TOOL_RE = re.compile(
    r"((php|python3?) )?(\S*/)?(npm|npx|yarn|pnpm|bun|composer|pip3?|poetry|uv|bundle|rails|rake"
    r"|cargo|go|mvn|gradle|dotnet|mix|wp|drush|artisan|console|manage\.py)( -\S+)*"
)
"""Programs that need a subcommand, and exit at once without one."""
_NO_RESTART = ("no", "false", "none")
_ALWAYS_RESTART = ("always", "unless-stopped", "any")
_COMPLETED = "service_completed_successfully"


def declared_dependencies(service: ImportedService) -> dict[str, str]:
    """Return the Compose names of the services that one waits for, each with its condition."""
    shared = service.get_setting_text("network_mode").partition("service:")[2]
    entries = [
        *as_mapping(service.get_yaml_node("depends_on")).entries,
        *service.get_setting_strings("links"),
        shared,
    ]
    return {
        name: service.get_setting_text("depends_on", name, "condition")
        for name in (entry.split(":")[0] for entry in entries)
        if name
    }


def is_job_name(name: str) -> bool:
    """Return True if a service's name suggests that it runs once, as `db-migrate` does."""
    return bool(_ONE_OFF_JOB_RE.search(name)) and not _LONG_RUNNING_RE.search(name)


def convert_jobs_to_tasks(services: list[ImportedService]) -> None:
    """Mark the services that exit as tasks, because mill would restart them forever.

    Compose has no key for this, so a guess from weak evidence gets a TODO.
    """
    awaited = {pair for service in services for pair in declared_dependencies(service).items()}
    has_permanent = any(_restart_policy(service) in _ALWAYS_RESTART for service in services)
    for service in services:
        restart = _restart_policy(service)
        if (service.name, _COMPLETED) in awaited or service.get_setting_text(
            "deploy", "mode"
        ).endswith("-job"):
            _mark_as_task(service)
        elif _is_tool(service) and not any(name == service.name for name, _ in awaited):
            _mark_as_task(service)
            service.project.on_demand.add(service.name)
        elif not (
            restart in _ALWAYS_RESTART
            or (service.name, "service_healthy") in awaited
            or _is_server(service, services)
        ):
            is_needed = any(name == service.name for name, _ in awaited)
            _classify_by_hints(service, is_needed=is_needed, has_permanent=has_permanent)


def _is_tool(service: ImportedService) -> bool:
    """Return True if a service only lends its entrypoint to `docker compose run`."""
    entrypoint = " ".join(service.get_setting_strings("entrypoint"))
    return not service.get_setting_strings("command") and bool(_TOOL_RE.fullmatch(entrypoint))


def _classify_by_hints(service: ImportedService, *, is_needed: bool, has_permanent: bool) -> None:
    restart = _restart_policy(service)
    command = _last_command(service)
    active = {name.strip() for name in service.project.given.get("COMPOSE_PROFILES", "").split(",")}
    profiles = set(service.get_setting_strings("profiles"))
    is_started_with_stack = not profiles or bool((profiles | {"*"}) & active)
    has_job_name = is_job_name(service.name)
    is_long_running = _LONG_RUNNING_RE.search(command)
    if _EXITING_COMMAND_RE.match(command) or (
        (has_job_name or _ONE_OFF_JOB_RE.search(command)) and not is_long_running
    ):
        _mark_as_task(service)
        if is_needed and not (restart or has_job_name):
            _add_guess_todo(service, "command")
    elif not is_started_with_stack and restart in _NO_RESTART and not is_needed:
        _mark_as_task(service)
        service.project.on_demand.add(service.name)
    elif not has_job_name and (is_long_running or _LONG_RUNNING_RE.search(service.name)):
        return
    elif restart == "none" or (
        restart and has_permanent and command and not profiles and not is_long_running
    ):
        _mark_as_task(service)
        _add_guess_todo(service, f"restart policy ({restart})")
    elif has_job_name or (has_permanent and not profiles) or re.search(r"\bbuild\b", command):
        service.block.add_todo(
            "this service has no port and was not always restarted, so it may exit, which fails "
            'the deploy. If it is a job, change `service` to `task` and add run = "before". If it '
            "only holds settings for other services, remove it."
        )


def _add_guess_todo(service: ImportedService, evidence: str) -> None:
    service.block.add_todo(
        f"this is a task because its {evidence} suggests that it exits. If it keeps running, "
        "change `task` to `service` and remove `run`."
    )


def _mark_as_task(service: ImportedService) -> None:
    service.project.tasks.add(service.name)
    service.block.kind = "task"
    if service.replicas == 0:
        service.project.on_demand.add(service.name)


def _restart_policy(service: ImportedService) -> str:
    """Return the restart policy without its retry count. `deploy` takes precedence."""
    policy = service.get_setting_text("deploy", "restart_policy", "condition")
    return (policy or service.get_setting_text("restart")).lower().partition(":")[0]


def _is_server(service: ImportedService, services: list[ImportedService]) -> bool:
    """Return True if anything shows that a service accepts connections."""
    has_command = bool(_last_command(service))
    is_job = _ONE_OFF_JOB_RE.search(service.name) or _EXITING_COMMAND_RE.match(
        _last_command(service)
    )
    has_health_check = service.get_setting_strings("healthcheck", "test")[:1] not in ([], ["NONE"])
    return bool(
        service.get_setting_list("ports")
        or service.get_setting_list("expose")
        or service.public_urls
        or "VIRTUAL_HOST" in service.variables
        or any(
            key.startswith(("traefik.http", "caddy"))
            for path in (("labels",), ("deploy", "labels"))
            for key in service.get_setting_mapping(*path)
        )
        # A job often inherits a health check from an anchor, or uses a server's image.
        or (
            has_health_check
            and not is_job
            and not service.is_setting_enabled("healthcheck", "disable")
        )
        or (
            service.known.port
            and service.runs_image_server != "no"
            and not (has_command and is_job)
        )
        or is_referenced_by_others(service, services)
    )


def _last_command(service: ImportedService) -> str:
    """Return the last command of the service's script, which decides whether it keeps running."""
    script = " ".join(
        [*service.get_setting_strings("entrypoint"), *service.get_setting_strings("command")]
    )
    script = re.sub(r"^(\S*/)?(ba|a|da)?sh\s+-\w*c\s+", "", script.strip())
    commands = [part.strip(" \t'\"") for part in re.split(r"&&|;|(?<!\\)\n", script)]
    return next((part for part in reversed(commands) if part), "")


def schedule_tasks(services: list[ImportedService], graph: dict[str, set[str]]) -> None:
    """Set when each task runs. `graph` has the services that each workload needs, by mill name.

    Tasks that run before a deploy cannot wait for each other, and the services that they need start
    first. An order that cannot be kept gets a TODO.
    """
    by_label = {service.block.label: service for service in services}
    tasks = {service.name: service for service in services if service.is_task}
    conditions = {pair for service in services for pair in declared_dependencies(service).items()}
    awaited = {name for name, _ in conditions}
    for task in tasks.values():
        block = task.block
        if task.name in task.project.on_demand:
            block.attributes.pop("depends_on", None)
            name = task.project.names.workload_name(block.label)
            block.add_todo(
                f"this task runs on demand, with `mill run {name}`. If cron started "
                'it, add its schedule:\n  schedule = "0 3 * * *"'
            )
            continue
        earlier = sorted(
            {
                tasks[name].block.label
                for label in transitive_dependencies(block.label, graph)
                for name in declared_dependencies(by_label[label])
                if name in tasks and name != task.name
            }
        )
        if earlier and task.name not in awaited:
            block.attributes.pop("depends_on", None)
            block.attributes["run"] = "after"
            continue
        block.attributes["run"] = "before"
        if (task.name, _COMPLETED) not in conditions:
            block.add_comment(
                "A failure stops the deploy, so the command must be safe to repeat.",
                "run",
            )
        if earlier:
            block.add_todo(
                f"this ran after {', '.join(earlier)}, but a task cannot wait for another. If the "
                "order matters, combine their commands in one task.",
                "run",
            )


def transitive_dependencies(label: str, graph: dict[str, set[str]]) -> set[str]:
    """Return a service together with all its direct and indirect dependencies."""
    seen: set[str] = set()
    pending = [label]
    while pending:
        current = pending.pop()
        if current not in seen:
            seen.add(current)
            pending += graph.get(current, ())
    return seen
