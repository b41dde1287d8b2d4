"""Put an imported stack into a project, where aliases keep the host names that it had."""

from __future__ import annotations

from reconciler.importers.manifest_writer import (
    ImportedService,
    ProjectImportContext,
    to_valid_mill_name,
)
from reconciler.language.project_settings import ALIAS_RE, MAX_ALIASES, ProjectSettings


def choose_project(
    context: ProjectImportContext, services: list[ImportedService], original_name: str
) -> None:
    """Name the project after the original stack, unless the options name it or ask for a prefix."""
    options = context.wishes
    if options.mill_project is not None:
        context.names = ProjectSettings(options.mill_project)
    elif original_name and not options.prefix:
        labels = {service.block.label for service in services}
        rejected: list[str] = []
        while True:
            context.names = ProjectSettings(to_valid_mill_name(original_name, rejected))
            # With `db` and `db-photos` in project `photos`, one name would stand for both.
            if labels.isdisjoint(map(context.names.workload_name, labels)):
                return
            rejected.append(context.names.name)


def add_aliases(services: list[ImportedService]) -> None:
    """Give each service its other host names as aliases, since an image may have them built in."""
    context = services[0].project
    if not context.names.name:
        return
    labels = {service.block.label for service in services}
    taken = labels | set(map(context.names.workload_name, labels))
    targets: dict[str, set[str]] = {}
    for hosts in (context.hosts.by_name, *(service.links for service in services)):
        for host, label in hosts.items():
            targets.setdefault(host.lower(), set()).add(label)
    for service in services:
        aliases = [
            host
            for host, target in sorted(targets.items())
            if target == {service.block.label} and host not in taken and ALIAS_RE.fullmatch(host)
        ][:MAX_ALIASES]
        if aliases and not service.is_task:
            service.block.attributes["aliases"] = aliases
            context.aliases.update(aliases)
