"""`mill login` saves a token as a context on the user's computer. The token comes from an admin's
login line, or from single sign-on.
"""

from __future__ import annotations

import ipaddress
import sys
from dataclasses import replace
from http import HTTPStatus
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import click
import msgspec

from reconciler.api.address import API_PORT, address_to_base_url, is_loopback, parse_host
from reconciler.api.calls import Call
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.login import RedeemLoginCode
from reconciler.api.calls.tokens import ShowCallerToken
from reconciler.api.types.login import RedeemLoginCodeRequest
from reconciler.cli.contexts import (
    ClusterContext,
    contexts_file_path,
    get_context,
    load_contexts,
    save_and_select_context,
    save_sign_on_context,
    validate_node_address,
)
from reconciler.cli.options import MillCommand, pass_settings, warn_of_unused_options
from reconciler.cli.output import confirm_by_typing_name, print_success, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed, MillError, NotFound

if TYPE_CHECKING:
    from reconciler.api.token_formats import LoginCode

MAX_LOGIN_INPUT_CHARS = 64 * 1024
MAX_HOST_LABEL_CHARS = 63
_UNUSED_CONTEXT_WARNING = (
    "--context has no effect on a login: the context is named after the cluster"
)


@click.command("login", cls=MillCommand)
@click.argument("line", nargs=-1)
@click.option("--sso", is_flag=True, help="Sign in with single sign-on, in a browser")
@click.option("--yes", is_flag=True, help="Do not ask before moving a context to new addresses")
@pass_settings
def log_in(settings: CliSettings, line: tuple[str, ...], sso: bool, yes: bool) -> None:
    """Log in to a cluster.

    Saves a context on this computer and makes it the current one.

    With --sso, prints and opens a link to your company's sign-on. Over SSH, open the link on your
    own computer, and paste the code that it shows. The token lasts 12 hours, and also serves
    `git push`. It replaces only the context of an earlier sign-on.

    The line that a rebuild or `mill leave` prints has no token. It gives the cluster's existing
    context, or the one in --context, the new addresses and CA.

    Arguments:
      LINE: Login line printed by `mill token create --name NAME` (default: read from standard
        input). With --sso, the host name or URL of the web UI (default: that of the last sign-on)

    Examples:
      mill login
      mill login < login.txt
      mill login --sso mill.example.com
      mill login --sso
    """
    from reconciler.api.token_formats import SEALED_TOKEN_PREFIX, parse_login_code

    if sso:
        warn_of_unused_options("yes", condition="with --sso")
        _log_in_with_sign_on(settings, _choose_web_ui(settings, line))
        return
    uses_context = False
    try:
        credentials = parse_login_code(" ".join(line) or _read_login_line())
        uses_context = not credentials.token
    finally:  # an invalid line gets the warning too
        if settings.context and not uses_context:
            warn(_UNUSED_CONTEXT_WARNING, settings)
    if credentials.token.startswith(SEALED_TOKEN_PREFIX):
        raise Malformed(
            "cannot log in: this code works only in the command that printed its link",
            hint="paste it there, or start again with: mill login --sso",
        )
    if credentials.token:
        name = choose_context_name(credentials)
        cluster = ClusterContext(credentials.addresses, credentials.token)
    else:
        name, earlier = _confirm_move_to_rebuilt_cluster(settings, credentials, yes)
        cluster = replace(earlier, addresses=credentials.addresses, data="")
    cluster = replace(cluster, ca=_fetch_cluster_ca(credentials))
    _send_call(cluster, ShowStatus())  # an invalid token must fail before a context is saved
    save_and_select_context(name, cluster)
    _print_login(settings, name, credentials.cluster, credentials.name, cluster)


def _print_login(
    settings: CliSettings, name: str, cluster_name: str, user: str, cluster: ClusterContext
) -> None:
    response = {"context": name, "cluster": cluster_name, "addresses": cluster.addresses}
    text = f"logged in to {cluster_name}" + (f" as {user}" if user else "")
    if cluster.expires:
        response["expires_at"] = cluster.expires
        text += f" until {cluster.expires}"
    print_success(
        settings,
        response,
        lambda: [
            f"  {sanitize_line(text)}; context {sanitize_line(name)} written to "
            f"{contexts_file_path()}",
            "  check the cluster with: mill status",
        ],
    )


def _log_in_with_sign_on(settings: CliSettings, web_ui_url: str) -> None:
    from reconciler.api.token_formats import SEALED_TOKEN_PREFIX, parse_login_code
    from reconciler.cli.browser_login import receive_login_code

    code, verifier = receive_login_code(web_ui_url)
    again = f"start again with: mill login --sso {web_ui_url}"
    try:
        credentials = parse_login_code(code)
    except Malformed as error:
        raise Malformed(error.what, hint=f"{again}, and copy the whole code") from error
    if not credentials.token.startswith(SEALED_TOKEN_PREFIX):
        raise Malformed("cannot log in: this code is not from a sign-on", hint=again)
    cluster = ClusterContext(credentials.addresses, "", _fetch_cluster_ca(credentials))
    request = RedeemLoginCodeRequest(code=code, verifier=verifier)
    try:
        cluster = replace(cluster, token=_send_call(cluster, RedeemLoginCode(request)).token)
        caller = _send_call(cluster, ShowCallerToken())
    except MillError as error:
        if error.status in (HTTPStatus.UNAUTHORIZED, HTTPStatus.FORBIDDEN):
            error.hint = again
        raise
    cluster = replace(cluster, sign_on=web_ui_url, expires=caller.expires_at or "")
    name = save_sign_on_context(credentials.cluster, cluster)
    _print_login(settings, name, credentials.cluster, caller.name, cluster)


def _choose_web_ui(settings: CliSettings, arguments: tuple[str, ...]) -> str:
    """Return the URL of the web UI that the command names, or else that of the last sign-on."""
    if len(arguments) > 1:
        raise click.UsageError("--sso takes one host name or URL")
    if arguments:
        if settings.context:
            warn(_UNUSED_CONTEXT_WARNING, settings)
        return _parse_web_ui_url(arguments[0].strip())
    saved = load_contexts()
    urls = {cluster.sign_on for cluster in saved.clusters.values()} - {""}
    if settings.context:
        urls &= {get_context(settings.context).sign_on}
    elif saved.current in saved.clusters and saved.clusters[saved.current].sign_on:
        urls = {saved.clusters[saved.current].sign_on}
    if len(urls) != 1:
        raise Malformed(
            "cannot log in: no host is given, and the context is not from a sign-on",
            hint="name the web UI: mill login --sso " + (min(urls) if urls else "mill.example.com"),
        )
    return urls.pop()


def _parse_web_ui_url(text: str) -> str:
    """Return the base URL for a host name, a node's address, or a URL from the browser.

    The ingress serves a host name on port 443, and a node serves its IP address on the API's port.
    """
    # The text may be a pasted login line, so the error does not repeat it.
    error = Malformed(
        "cannot log in: invalid host of the web UI",
        hint="use a name such as mill.example.com, or an https URL; http works only on loopback",
    )
    try:
        url = urlsplit(address_to_base_url(text))
        base = validate_node_address(f"{url.scheme}://{url.netloc.lower()}")
    except ValueError, Malformed:
        raise error from None
    host = parse_host(base)
    is_unencrypted = url.scheme == "http" and not is_loopback(host)
    if is_unencrypted or "@" in base or max(map(len, host.split("."))) > MAX_HOST_LABEL_CHARS:
        raise error
    if "://" not in text and url.port is None and _is_node_address(host):
        return f"{base}:{API_PORT}"
    return base


def _is_node_address(host: str) -> bool:
    try:
        ipaddress.ip_address(host)
    except ValueError:
        return host == "localhost"
    return True


def _confirm_move_to_rebuilt_cluster(
    settings: CliSettings, credentials: LoginCode, yes: bool
) -> tuple[str, ClusterContext]:
    """Return a lost cluster's context and its name, once the user agrees to send its token
    to the new addresses.
    """
    name = settings.context or credentials.cluster
    context = load_contexts().clusters.get(name)
    if context is None:
        raise NotFound(
            f"this line has no token, and this computer has no context {name} to take one from",
            hint="name the cluster's earlier context with --context, or ask an admin to run: "
            "mill token create --name NAME",
        )
    if not yes:
        confirm_by_typing_name(
            sanitize_line(
                f"This sends the token of context {name} to {', '.join(credentials.addresses)}. "
                "Continue only if your admin has moved or rebuilt the cluster there."
            ),
            "context",
            name,
        )
    return name, context


def _read_login_line() -> str:
    if sys.stdin.isatty():
        entered = click.prompt("paste the login command", hide_input=True, err=True)
        assert isinstance(entered, str)
        return entered
    return sys.stdin.read(MAX_LOGIN_INPUT_CHARS)


def _fetch_cluster_ca(credentials: LoginCode) -> str:
    """Fetch the cluster's CA certificate from the first node that responds, and verify it against
    the fingerprint in the `mill login` code.
    """
    if not credentials.fingerprint:
        return ""
    import asyncio

    from reconciler.api.client.join import WrongClusterError, fetch_cluster_ca

    failure: MillError | None = None
    for address in credentials.addresses:
        try:
            endpoint = address.removeprefix("https://")
            return asyncio.run(fetch_cluster_ca(endpoint, credentials.fingerprint)).decode("ascii")
        except WrongClusterError:
            raise
        except MillError as error:
            failure = failure or error
    assert failure is not None
    failure.hint = "check that this computer is on the cluster's network or VPN"
    raise failure


def _send_call[R: msgspec.Struct](cluster: ClusterContext, call: Call[R]) -> R:
    """Send a call to a cluster that has no saved context yet."""
    import asyncio

    from reconciler.api.client import Client

    async def send() -> R:
        async with Client(cluster.addresses, cluster.token, cluster.ca_pem()) as client:
            return await client.call(call, stale=True)

    return asyncio.run(send())


def choose_context_name(credentials: LoginCode) -> str:
    """Choose the name under which `mill login` saves a cluster's connection settings.

    This is the cluster's name, with a suffix if a context of that name already holds another token.
    """
    existing = load_contexts().clusters.get(credentials.cluster)
    if existing is None or existing.token == credentials.token:
        return credentials.cluster
    return f"{credentials.cluster}-{credentials.name or 'login'}"
