"""The web UI in Chromium: accessibility, small screens, dark mode, live updates and the shell."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable, Coroutine
from functools import partial
from importlib import resources
from typing import Any

import pytest

from reconciler.api.server.app import ApiServer
from reconciler.api.types.rows import LogRow
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.ui import app, assets, rendering
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.api.cluster import ApiTestCluster
from tests.support.fault_points import sample_points
from tests.ui.browser import BrowserTab
from tests.ui.conftest import XSS_PAYLOAD, record_failed_deploy, start_concurrent_deploy
from tests.ui.gated_source import FIRST, GATES, SECOND, add_source, hold_at_gates
from tests.ui.sample_pipeline import SamplePipeline

pytestmark = [pytest.mark.browser, pytest.mark.slow]

PATHS = (
    "/",
    "/services",
    "/services/web",
    "/deploys",
    "/sources",
    "/nodes",
    "/volumes",
    "/tasks",
    "/routes",
    "/events",
    "/audit",
)
AXE_SCRIPT = resources.files("axe_core_python").joinpath("axe.min.js")
AXE_VIOLATIONS_JS = """axe.run({resultTypes: ["violations"]}).then(found => found.violations.map(
    one => one.id + ": " + one.nodes.map(node => node.html).join(" ").slice(0, 300)))"""


async def test_all_pages_are_accessible_and_fit_phone_and_desktop_screens(
    cluster: ApiTestCluster, page: BrowserTab
) -> None:
    deploy = await record_failed_deploy(cluster, XSS_PAYLOAD)
    base = cluster.nodes[0].url
    axe = AXE_SCRIPT.read_text()

    def inspect_pages() -> dict[str, Any]:
        results: dict[str, Any] = {}
        deploy_path = f"/deploys/{deploy}"
        for width, dark, paths in (
            (360, True, (*PATHS, deploy_path)),
            (1280, False, ("/", deploy_path)),
        ):
            page.set_viewport(width, 900, dark=dark)
            for path in paths:
                page.navigate(base + path)
                page.evaluate(axe)
                overflow_px = page.evaluate("document.documentElement.scrollWidth - innerWidth")
                results[f"{path} at {width}"] = page.evaluate(AXE_VIOLATIONS_JS) + (
                    [f"{overflow_px} px too wide"] if overflow_px > 0 else []
                )
        return results

    results = await asyncio.to_thread(inspect_pages)
    assert {path: violations for path, violations in results.items() if violations} == {}


@MODULE_EVENT_LOOP
async def test_pipeline_of_held_source_is_accessible_and_fits_a_phone(
    admission_cluster: AdmissionCluster,  # noqa: F811
    chromium: BrowserTab,
) -> None:
    node, sample = admission_cluster.cluster.nodes[0], SamplePipeline(admission_cluster)
    await sample.populate()
    await sample.roll_back()
    login_path = (await admission_cluster.api.post("/v1/session")).json()["path"]

    def inspect_page() -> list[str]:
        chromium.set_viewport(360, 900, dark=True)
        chromium.navigate(node.url + login_path)
        chromium.navigate(f"{node.url}/sources/website")
        chromium.evaluate("document.querySelectorAll('.fold').forEach(fold => fold.open = true)")
        chromium.evaluate(AXE_SCRIPT.read_text())
        violations = chromium.evaluate(AXE_VIOLATIONS_JS)
        overflow_px = chromium.evaluate("main.scrollWidth - innerWidth")
        chromium.reset()
        return [*violations, *([f"{overflow_px} px too wide"] if overflow_px > 0 else [])]

    assert await asyncio.to_thread(inspect_page) == []


async def test_live_update_preserves_typed_input(cluster: ApiTestCluster, page: BrowserTab) -> None:
    base, loop = cluster.nodes[0].url, asyncio.get_running_loop()

    def watch() -> None:
        page.navigate(f"{base}/services?q=")
        page.call("Emulation.setFocusEmulationEnabled", enabled=True)
        page.evaluate("document.getElementById('q').focus()")
        page.call("Input.insertText", text="we")
        page.wait_until("stream.readyState === 1")
        asyncio.run_coroutine_threadsafe(record_failed_deploy(cluster, "later"), loop).result(60)
        page.wait_until(
            "document.querySelector('#pages').textContent.includes('needs attention') "
            "|| document.querySelector('#pages .icon')"
        )
        assert page.evaluate("document.getElementById('q').value") == "we"

    await asyncio.to_thread(watch)


async def test_refusal_stays_beside_its_button_during_live_updates(
    cluster: ApiTestCluster, page: BrowserTab
) -> None:
    await add_source(cluster, gates=GATES)
    await hold_at_gates(cluster, FIRST)
    form = """document.querySelector('form[action*="/approve/"]')"""
    await asyncio.to_thread(page.navigate, f"{cluster.nodes[0].url}/sources/prod")
    await asyncio.to_thread(page.evaluate, f"(window.form = {form}).parentElement.open = true")
    await hold_at_gates(cluster, SECOND)
    await asyncio.to_thread(page.wait_until, "!newer.hidden")
    await asyncio.to_thread(page.evaluate, "form.querySelector('button').click()")
    await asyncio.to_thread(page.wait_until, "!window.form && document.readyState === 'complete'")
    await hold_at_gates(cluster, "e" * 40)
    await asyncio.to_thread(page.wait_until, "main.textContent.includes('eeeeeee')")
    path, refusal = await asyncio.to_thread(
        page.evaluate, "[location.pathname, document.querySelector('#prod [role=alert]').innerText]"
    )
    assert (path, f"cannot approve {FIRST[:12]}" in refusal) == ("/sources/prod", True)


PRINTABLE = "é€字" + "".join(map(chr, range(32, 127)))
SHELL_TEXT_JS = "document.querySelector('#shell pre').textContent"
RENDER_TERMINAL_JS = """(() => {
    const one = new Terminal(document.createElement("pre"), text => { one.answer = text; });
    one.resize(20, 4);
    for (const sign of %s) one.write(sign);  // as torn as can be
    one.draw();
    return [one.lines.map(cells => cells.map(cell => cell[0]).join("").trimEnd()), one.answer ?? "",
            one.container.innerHTML];
})()"""
TERMINAL_CASES: dict[str, tuple[str, list[str], str]] = {
    "colours": ("a\x1b[1;31mb\x1b[48;2;1;2;3mc\x1b[0m", ["abc", "", "", ""], ""),
    "a line that is too long": ("x" * 21 + "\r\ny", ["x" * 20, "x", "y", ""], ""),
    "places": ("\x1b[2;3Hb\x1b[Aa\x1b[2;1H\x1b[K\x1b[6n", ["   a", "", "", ""], "\x1b[2;1R"),
    "a part that scrolls": ("1\r\n2\r\n3\r\n4\x1b[2;3r\x1b[3;1H\n\x1b[r", ["1", "3", "", "4"], ""),
    "a screen of its own": ("main\x1b[?1049h\x1b[Hother\x1b[?1049l!", ["main!", "", "", ""], ""),
    "wide signs and boxes": ("字e\u0301\x1b(0qx\x1b(B|", ["字e\u0301─│|", "", "", ""], ""),
    "more than there is": (
        "\x1b[999999999L\x1b[999999999@\x1b[99;99Hz",
        ["", "", "", " " * 19 + "z"],
        "",
    ),
    "markup": ("<b>&", ["<b>&", "", "", ""], ""),
}


async def test_web_shell_sends_keys_and_renders_terminal_output(
    cluster: ApiTestCluster, page: BrowserTab
) -> None:
    base, axe = cluster.nodes[0].url, AXE_SCRIPT.read_text()

    def key(name: str, code: int) -> None:
        for kind in ("rawKeyDown", "keyUp"):
            page.call(
                "Input.dispatchKeyEvent", type=kind, key=name, code=name, windowsVirtualKeyCode=code
            )

    def use_shell() -> None:
        page.navigate(f"{base}/services/web")
        page.call("Emulation.setFocusEmulationEnabled", enabled=True)
        page.evaluate("document.querySelector('[data-shell]').click()")
        page.call("Input.insertText", text="ls -l")
        for character in PRINTABLE:  # Unlike insertText, these pass the page's shortcuts.
            page.call("Input.dispatchKeyEvent", type="keyDown", key=character, text=character)
        page.wait_until(f"{SHELL_TEXT_JS}.includes('|}}~')")
        page.wait_until(f"{SHELL_TEXT_JS}.includes('ls -l')")
        key("Escape", 27)  # Escape goes to the program and does not close the shell.
        page.call("Input.insertText", text="[1;1Hover")
        page.wait_until(f"{SHELL_TEXT_JS}.startsWith('overl')")
        page.evaluate(axe)
        assert page.evaluate(AXE_VIOLATIONS_JS) == []
        for name, (text, lines, reply) in TERMINAL_CASES.items():
            results = page.evaluate(RENDER_TERMINAL_JS % json.dumps(text))
            assert [[item.rstrip() for item in results[0]], results[1]] == [lines, reply], name
            assert "<b>" not in results[2]
        page.set_viewport(700, 500)
        while not any(b"resize" in item for item in cluster.exec_peers.received_frames):
            page.wait_until("true")

    await asyncio.to_thread(use_shell)
    received = b"".join(frame[1:] for frame in cluster.exec_peers.received_frames)
    assert f"ls -l{PRINTABLE}".encode() in received
    ((_, _, request),) = cluster.exec_peers.requests
    assert request.terminal
    assert request.columns > 20


async def test_pages_are_accessible_in_every_cluster_state(
    cluster: ApiTestCluster, page: BrowserTab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The overview is checked in each state, from healthy to loss of quorum."""
    monkeypatch.setattr(app, "LEADER_WAIT_TIMEOUT_S", 0.0)
    base, axe = cluster.nodes[0].url, AXE_SCRIPT.read_text()
    loop, node = asyncio.get_running_loop(), cluster.nodes[0]

    async def start_deploy(name: str) -> None:
        text = f"service {name}".encode()
        await node.deploys.schedule(await node.deploys.start(DeployRequest(files={"a.mill": text})))

    async def start_second_deploy() -> None:
        await start_concurrent_deploy(cluster, "shop")

    async def fail_node() -> None:
        await node.ledger.propose_command(c.SetNodeStatus("node-1", "down"))

    async def lose_quorum() -> None:
        cluster.log.has_quorum = False

    steps: tuple[tuple[str, Callable[[], Coroutine[Any, Any, None]] | None, str], ...] = (
        ("All services are healthy.", None, "/"),
        ("api is being deployed.", partial(start_deploy, "api"), "/services"),
        ("2 deploys are in progress.", start_second_deploy, "/deploys"),
        ("is down", fail_node, "/nodes"),
        ("cannot reach a quorum", lose_quorum, "/volumes"),
    )

    def inspect_pages() -> dict[str, Any]:
        results: dict[str, Any] = {}
        page.set_viewport(800, 900)
        for expected_text, step, other in steps:
            if step is not None:
                asyncio.run_coroutine_threadsafe(step(), loop).result(60)
            for path in dict.fromkeys(("/", other)):
                page.navigate(base + path)
                assert path != "/" or expected_text in page.evaluate("main.textContent"), (
                    expected_text
                )
                page.evaluate(axe)
                results[f"{expected_text} {path}"] = page.evaluate(AXE_VIOLATIONS_JS)
        return results

    results = await asyncio.to_thread(inspect_pages)
    assert {path: violations for path, violations in results.items() if violations} == {}


async def test_open_page_reports_lost_connection_and_reconnects(
    cluster: ApiTestCluster, page: BrowserTab, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The node restarts, then serves different assets, and finally the session expires."""
    node, loop = cluster.nodes[0], asyncio.get_running_loop()
    base, backend, real = node.url, node.server.api.server_context.backend, assets.load_asset

    async def stop_server() -> None:
        await node.server.stop()

    async def restart_server() -> None:
        node.server = ApiServer(backend, ui=app.WebUiApp)
        await node.server.start(port=node.port)

    async def trigger_update(name: str) -> None:
        await start_concurrent_deploy(cluster, name)

    def watch() -> None:
        def run_on_loop(coroutine: Coroutine[Any, Any, None]) -> None:
            asyncio.run_coroutine_threadsafe(coroutine, loop).result(60)

        page.navigate(f"{base}/services")
        page.wait_until("stream.readyState === 1")
        page.evaluate("window.begun = true")
        run_on_loop(stop_server())
        page.wait_until("live.textContent.startsWith('Connection lost at')")
        run_on_loop(restart_server())
        run_on_loop(trigger_update("shop"))
        page.wait_until("main.textContent.includes('shop') && !live.textContent")
        assert page.evaluate("window.begun")
        monkeypatch.setattr(rendering.templates, "cache", {})
        monkeypatch.setattr(assets, "load_asset", lambda name: (real(name)[0], "another"))
        run_on_loop(trigger_update("api"))
        page.wait_until("!window.begun && main.textContent.includes('api')")
        page.wait_until("stream.readyState === 1")
        cluster.clock.advance(7 * 86_400)
        run_on_loop(trigger_update("later"))
        page.wait_until("live.textContent.startsWith('Your session ended')")

    await asyncio.to_thread(watch)


async def test_log_flood_keeps_only_the_newest_lines(
    cluster: ApiTestCluster, page: BrowserTab
) -> None:
    base, loop, logs = cluster.nodes[0].url, asyncio.get_running_loop(), cluster.nodes[0].logs
    alloc = next(iter(cluster.nodes[0].state.allocations))
    logs.lines[alloc] = [LogRow("2026-01-01T00:00:00.000Z", alloc, "stdout", "first")]

    numbers = sample_points(range(10_000), 5)

    async def flood() -> None:
        for number in numbers:
            logs.live[alloc].put_nowait(
                LogRow("2026-01-01T00:00:01.000Z", alloc, "stdout", f"line {number}")
            )

    def inspect_pages() -> int:
        page.navigate(f"{base}/services/web")
        while alloc not in logs.live:
            page.wait_until("true")
        asyncio.run_coroutine_threadsafe(flood(), loop).result(60)
        page.wait_until(
            f"document.querySelector('.log-tail li:last-child b').textContent "
            f"=== 'line {numbers[-1]}'"
        )
        return int(page.evaluate("document.querySelectorAll('.log-tail li').length"))

    assert await asyncio.to_thread(inspect_pages) == 500


async def test_shell_that_cannot_open_shows_the_reason(
    cluster: ApiTestCluster, page: BrowserTab
) -> None:
    def use_shell() -> None:
        page.navigate(f"{cluster.nodes[0].url}/services/web")
        page.evaluate(
            "{ const button = document.querySelector('[data-shell]');"
            "button.dataset.shell = 'gone'; button.click(); }"
        )
        page.wait_until(
            f"{SHELL_TEXT_JS}.includes('cannot open the shell: service or allocation gone not "
            "found')"
        )

    await asyncio.to_thread(use_shell)
    assert not cluster.exec_peers.requests


@MODULE_EVENT_LOOP
async def test_rollback_button_is_on_the_first_screen_of_a_phone(
    admission_cluster: AdmissionCluster,  # noqa: F811
    chromium: BrowserTab,
) -> None:
    node = admission_cluster.cluster.nodes[0]
    await SamplePipeline(admission_cluster).populate()
    login_path = (await admission_cluster.api.post("/v1/session")).json()["path"]

    def locate_button() -> float:
        chromium.set_viewport(390, 700)
        chromium.navigate(node.url + login_path)
        chromium.navigate(f"{node.url}/sources/website")
        button = "document.querySelector('form[action*=rollback]').previousElementSibling"
        bottom_px = chromium.evaluate(f"{button}.getBoundingClientRect().bottom")
        chromium.reset()
        return float(bottom_px)

    assert 0 < await asyncio.to_thread(locate_button) < 700


MEASURE_CONFIRMATIONS_JS = """[...document.querySelectorAll(".action")].flatMap(action => {
    document.querySelectorAll(".fold").forEach(fold => fold.open = true);
    action.open = true;
    const form = action.querySelector("form"), { left, right } = form.getBoundingClientRect();
    const fits = left >= 0 && right <= screenWidth && form.scrollWidth <= form.clientWidth;
    return fits ? [] : [form.getAttribute("action")];
})"""


@MODULE_EVENT_LOOP
async def test_pages_and_confirmations_with_long_values_fit_a_phone_and_a_laptop(
    admission_cluster: AdmissionCluster,  # noqa: F811
    chromium: BrowserTab,
) -> None:
    await SamplePipeline(admission_cluster).populate()
    for value in ("a", "b"):
        variable = f'{"LONG_NAME_" * 6} = "https://example.com/{value * 90}"'
        manifest = f'service "web" {{ image = "web:1"; memory = "64M"; env {{ {variable} }} }}'
        manifest += f"""
            service "{"w" * 40}" {{
              image = "web:{value * 40}"; memory = "64M"; port = 80
              route "{"h" * 60}.example.com" {{ }}
              route "*" {{ }}
            }}
            task "{"t" * 40}" {{ image = "task:1"; memory = "64M" }}"""
        response = await admission_cluster.deploy(manifest)
        assert response.status_code == 202, response.text
    base = admission_cluster.cluster.nodes[0].url
    login_path = (await admission_cluster.api.post("/v1/session")).json()["path"]

    details = ("/sources/website", f"/services/{'w' * 40}", f"/deploys/{response.json()['id']}")

    def list_overflows() -> list[str]:
        overflows = []
        chromium.navigate(base + login_path)
        for width in (360, 1280):
            chromium.set_viewport(width, 800)
            for path in (*PATHS, *details) if width == 360 else ("/services/web", *details[:2]):
                chromium.navigate(base + path)
                if chromium.evaluate(f"main.scrollWidth > {width}"):
                    overflows.append(f"{path} at {width}")
                assert not chromium.evaluate("""!!main.querySelector('[href*="//*"]')""")
                assert path != "/services/web" or "a" * 90 in chromium.evaluate("main.textContent")
                forms = chromium.evaluate(
                    MEASURE_CONFIRMATIONS_JS.replace("screenWidth", str(width))
                )
                overflows += [f"{form} at {width}" for form in forms]
        chromium.reset()
        return overflows

    assert await asyncio.to_thread(list_overflows) == []
