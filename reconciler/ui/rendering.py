"""Render pages with their templates.

A template's variables are the fields of its `Page`, and for a signed-in user also those of
`ClusterSnapshot` and `Layout`. tests/ui/test_templates.py checks each use against those types.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlencode

import msgspec
from jinja2 import Environment, FileSystemLoader, StrictUndefined
from msgspec.structs import asdict, replace

from reconciler.api.status_display import classify_volume, describe_protection, describe_run_result
from reconciler.ui import assets, formatting, pipelines
from reconciler.ui.alarm_cards import (
    RANK_OUTAGE,
    RANK_WARNING,
    AlarmCard,
    alarm_icons_for_navigation_bar,
)
from reconciler.ui.cluster_snapshot import ClusterSnapshot
from reconciler.ui.detail_pages import ServicePage
from reconciler.ui.environments import FILTERED_SECTIONS, EnvironmentIndex
from reconciler.ui.form_actions import Rehearsal
from reconciler.ui.form_results import FormResult
from reconciler.ui.page import Page, PageRequest
from reconciler.ui.pages import NotFoundPage
from reconciler.util.sizes import format_approximate_size
from reconciler.util.terminal_styles import strip_styles

NAVIGATION_PAGES = (
    "Alarms",
    "Services",
    "Deploys",
    "Sources",
    "Nodes",
    "Volumes",
    "Tasks",
    "Routes",
    "Logs",
    "Events",
    "Settings",
)

templates = Environment(
    loader=FileSystemLoader(Path(__file__).parent / "templates"),
    autoescape=True,
    undefined=StrictUndefined,
    trim_blocks=True,
    lstrip_blocks=True,
)
templates.tests["allowed"] = lambda button, may_make: may_make(button.call)
templates.filters.update(
    split_at_code=formatting.split_at_code,
    run_result=describe_run_result,
    volume_status=classify_volume,
    protection=describe_protection,
    run_icon=formatting.get_run_icon,
    anchor=formatting.make_anchor,
    badges=pipelines.list_badges,
    repository_name=formatting.repository_name,
    capitalized=formatting.capitalize,
    sentence=formatting.capitalize_and_add_period,
    tag=formatting.image_tag,
    size=format_approximate_size,
    span=formatting.format_time_span,
    run_duration=formatting.measure_run_duration_s,
    listed=formatting.join_names,
    revision_label=formatting.revision_label,
    numbered=formatting.format_count,
    whole=formatting.prevent_line_breaks_at_hyphens,
    unstyled=strip_styles,
    cores=formatting.format_cores,
    file=assets.asset_url,
)


class Layout(msgspec.Struct, frozen=True, kw_only=True):
    """The navigation and notices around a page, and functions that format times relative to now.

    `top_alarm` is the worst failure. `banner_alarm` repeats it on pages that do not show it.
    `form_result` is that of the submitted form. `environment` is the selected one of
    `environments`, which is empty if the page has no filter; `nav_queries` keeps the selection.
    """

    path: str
    page_url: str
    view_id: str
    section: str
    pages: tuple[str, ...]
    nav_icons: dict[str, str]
    top_alarm: AlarmCard | None
    banner_alarm: AlarmCard | None
    other_alarms: list[AlarmCard]
    is_outage: bool
    show_previews: bool
    environment: str
    environments: list[str]
    nav_queries: dict[str, str]
    theme: str
    form_result: FormResult | None
    rehearsal: Rehearsal | None
    ago: Callable[[str], str]
    clock: Callable[[str], str]
    day: Callable[[str], str]
    since: Callable[[str], str]


def render_page(
    page: Page,
    state: ClusterSnapshot,
    cards: list[AlarmCard],
    request: PageRequest,
    *,
    theme: str,
    form_result: FormResult | None,
    rehearsal: Rehearsal | None,
) -> str:
    """Render a page for a signed-in user."""
    now = state.now
    path = "/missing" if isinstance(page, NotFoundPage) else request.path
    section = path.strip("/").split("/")[0]
    environment = request.environment if request.is_filterable else ""
    nav_icons = alarm_icons_for_navigation_bar(cards)
    # An alarm that may affect production is shown whatever the filter.
    cards = [card for card in cards if not environment or card.environment in ("", environment)]
    worst = cards[0] if cards and cards[0].rank < RANK_WARNING else None
    if worst is None and not section:
        holds = (card for card in cards if card.is_hold and card.environment in ("", environment))
        worst = next(holds, None)
    shows_worst = (
        section in ("", "alarms")
        or (worst is not None and worst.link[0].partition("#")[0] == path)
        or (isinstance(page, ServicePage) and worst in page.related_alarms)
    )
    environments = EnvironmentIndex(state).names if request.is_filterable else []
    if environment and environment not in environments:
        environments.append(environment)
    selection = f"?{urlencode({'environment': environment})}" if environment else ""
    layout = Layout(
        path=path,
        page_url=request.url,
        view_id=request.view_id,
        section=section,
        pages=NAVIGATION_PAGES,
        nav_icons=nav_icons,
        top_alarm=worst,
        banner_alarm=None if shows_worst else worst,
        other_alarms=[card for card in cards if card is not worst],
        is_outage=worst is not None and worst.rank == RANK_OUTAGE,
        show_previews=request.shows_previews,
        environment=environment,
        environments=environments if environment or len(environments) > 1 else [],
        nav_queries=dict.fromkeys(FILTERED_SECTIONS, selection),
        theme=theme,
        form_result=form_result,
        rehearsal=rehearsal,
        ago=lambda at: formatting.format_relative_time(at, now),
        clock=lambda at: formatting.format_time_or_date(at, now),
        day=lambda at: formatting.format_day(at, now),
        since=lambda at: formatting.format_time_span(formatting.seconds_between(at, now)),
    )
    template = templates.get_template(page.template)
    variables = asdict(state) | asdict(layout) | asdict(page)
    html = template.render(variables)
    if form_result and 'id="form-result"' not in html:  # The form's object is no longer shown.
        html = template.render(variables, form_result=replace(form_result, subject=""))
    return html


def compile_templates() -> None:
    """Compile all templates ahead of time; this takes longer than rendering the first page."""
    for name in templates.list_templates():
        templates.get_template(name)


class PublicPage(Page, frozen=True, kw_only=True):
    """A page that reveals only the cluster's name. The defaults fill in the document's head."""

    cluster: str
    theme: str
    now: str = ""
    index: int = 0
    top_alarm: None = None
    page_url: str = ""
    form_result: None = None
    rehearsal: None = None


class LoginPage(PublicPage, frozen=True, kw_only=True):
    """The login form. `provider_host` is that of the single sign-on provider, if there is one.
    `target` is the page to open afterwards.
    """

    template = "login.html"
    error_message: str
    provider_host: str
    target: str
    sign_in_url: str


class CliLoginPage(PublicPage, frozen=True, kw_only=True):
    """The login code for `mill login --sso`, and the `link` that gives it to the waiting CLI."""

    template = "cli_login.html"
    user_name: str
    code: str
    link: str


class MessagePage(PublicPage, frozen=True, kw_only=True):
    """A page with only a message. `refresh` is the value of its `Refresh` header, or ""."""

    template = "message.html"
    title: str
    message: str
    refresh: str
    target: str = "/"


def render_public_page(page: PublicPage) -> str:
    return templates.get_template(page.template).render(asdict(page))
