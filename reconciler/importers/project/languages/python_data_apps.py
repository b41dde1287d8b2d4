"""Make Streamlit and Gradio reachable, and keep each of their sessions on one replica."""

from __future__ import annotations

import re

from reconciler.importers.project.checklist import Checklist
from reconciler.importers.project.directory import read_code

GRADIO_LAUNCH_PATTERN = r"^(?:import|from) gradio\b[\s\S]*\.launch\("
_ADDRESS_REASON = "Accept connections from the ingress."
_ALL_ADDRESSES = "0.0.0.0"  # noqa: S104  # in the container


def check_data_app(checklist: Checklist, default_port: int) -> None:
    """Set the address and the port, unless the project does. Neither server reads $PORT."""
    if re.search(r"\bstreamlit run\b", checklist.start):
        _check_streamlit(checklist, default_port)
    elif checklist.has_setting(r"\bmount_gradio_app\("):
        checklist.needs_sticky_route = True
    elif checklist.has_setting(GRADIO_LAUNCH_PATTERN) and not re.search(
        r"\b(\w+corn|fastapi|flask|daphne|granian|node|npm) ", checklist.start
    ):
        _check_gradio(checklist, default_port)


def _check_streamlit(checklist: Checklist, default_port: int) -> None:
    checklist.needs_sticky_route = True
    if "--server.address" not in checklist.start:
        checklist.set_default("STREAMLIT_SERVER_ADDRESS", _ALL_ADDRESSES, _ADDRESS_REASON)
    if option := re.search(r"""--server\.port[= ]+["']?(\d{0,5})""", checklist.start):
        checklist.port = int(option[1] or default_port)
        return
    config = read_code(checklist.project.directory, ".streamlit/config.toml")
    setting = re.search(r"(?m)^ *(?:server\.)?port *= *(\d{1,5})", config)
    _set_port(checklist, "STREAMLIT_SERVER_PORT", int(setting[1]) if setting else default_port)


def _check_gradio(checklist: Checklist, default_port: int) -> None:
    checklist.needs_sticky_route = True
    checklist.health_path = "/"
    checklist.set_default("GRADIO_SERVER_NAME", _ALL_ADDRESSES, _ADDRESS_REASON)
    if code := checklist.find_code(r"""\bserver_name *= *["'](localhost|127\.0\.0\.1)"""):
        checklist.add_todo(f"{code.path} listens only on localhost. Remove its `server_name`.")
    if code := checklist.find_code(r"\bserver_port *= *(\d{1,5})"):
        checklist.port = int(code.match[1])
    else:
        _set_port(checklist, "GRADIO_SERVER_PORT", default_port)


def _set_port(checklist: Checklist, variable: str, default_port: int) -> None:
    settings = f"{checklist.start}\n{checklist.project.dockerfile}"
    own = re.search(rf"""\b{variable}[= ]["']?(\d{{1,5}})""", settings)
    checklist.port = int(own[1]) if own else default_port
    checklist.set_default(variable, str(checklist.port), "The same as the service's `port`.")
