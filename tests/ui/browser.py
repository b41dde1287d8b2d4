"""Control headless Chromium through the Chrome DevTools Protocol."""

from __future__ import annotations

import base64
import json
import os
import shutil
import subprocess
import tempfile
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from time import monotonic  # A simulated cluster replaces `time.monotonic`.
from typing import Any

from websockets.sync.client import ClientConnection, connect

BROWSER_TIMEOUT_S = 90.0
"""Chromium takes seconds to start on a busy machine."""
EVALUATE_RETRY_TIMEOUT_S = 10.0
"""A command that is sent during a navigation may never get a response."""
LOW_CPU_FLAGS = (
    # Disable Chromium's hidden internal pages and spare processes.
    "--disable-features=WebUIOmniboxPopup,WebUIOmniboxAimPopup,BackForwardCache,RenderDocument,"
    "SpareRendererForSitePerProcess,OptimizationHints,Translate,MediaRouter",
    # No script runs for long enough to be worth optimizing.
    "--js-flags=--max-optimized-bytecode-size=0 --no-maglev --single-threaded "
    "--min-semi-space-size=64",
    "--force-prefers-reduced-motion",  # Spinners would be redrawn sixty times a second.
)
"""Flags that save CPU time. Benchmarks must not use them."""


class BrowserTab:
    """One tab of the headless browser."""

    def __init__(self, socket: ClientConnection) -> None:
        self._socket = socket
        self._command_id = 0
        self._viewport = 800, 600, False
        for domain in ("Page", "Runtime"):
            self.call(f"{domain}.enable")

    def call(self, method: str, timeout_s: float = BROWSER_TIMEOUT_S, **params: Any) -> Any:
        """Send a DevTools command and return its result, skipping any events in between."""
        self._command_id += 1
        self._socket.send(json.dumps({"id": self._command_id, "method": method, "params": params}))
        while True:
            response = json.loads(self._socket.recv(timeout=timeout_s))
            if response.get("id") == self._command_id:
                return response.get("result") or {
                    "result": {}
                }  # No result if the page navigated away.

    def evaluate(self, script: str) -> Any:
        """Evaluate a JavaScript expression in the page and return its value, awaiting a promise."""
        response = self.call(
            "Runtime.evaluate",
            expression=script,
            awaitPromise=True,
            returnByValue=True,
            timeout=BROWSER_TIMEOUT_S * 1000,
        )
        assert "exceptionDetails" not in response, response["exceptionDetails"]
        return response["result"].get("value")

    def navigate(self, url: str) -> None:
        """Open a URL and wait until the page has loaded."""
        self.evaluate("window.left = true")
        self.call("Page.navigate", url=url)
        self.wait_until("!window.left && document.readyState === 'complete'")

    def wait_until(self, condition: str) -> None:
        """Wait until a JavaScript expression is true, even across navigations."""
        probe_script = f"new Promise(told => setTimeout(() => told(!!({condition})), 20))"
        deadline, is_true = monotonic() + BROWSER_TIMEOUT_S, False
        while not is_true:
            if monotonic() > deadline:
                raise TimeoutError(condition)
            with suppress(TimeoutError):
                is_true = self.call(
                    "Runtime.evaluate",
                    EVALUATE_RETRY_TIMEOUT_S,
                    expression=probe_script,
                    awaitPromise=True,
                    returnByValue=True,
                )["result"].get("value")

    def set_viewport(
        self, width: int, height: int, *, dark: bool = False, scripts: bool = True
    ) -> None:
        """Set the window size and the color scheme, and enable or disable scripts."""
        self._viewport = width, height, dark
        self.call(
            "Emulation.setDeviceMetricsOverride",
            width=width,
            height=height,
            deviceScaleFactor=1,
            mobile=width < 600,
            screenWidth=width,
            screenHeight=height,
        )
        self.call(
            "Emulation.setEmulatedMedia",
            features=[{"name": "prefers-color-scheme", "value": "dark" if dark else "light"}],
        )
        self.call("Emulation.setScriptExecutionDisabled", value=not scripts)

    def reset(self) -> None:
        """Close the streams, and clear the cookies and all emulation settings."""
        self.evaluate("window.stop()")
        for method in (
            "Network.clearBrowserCookies",
            "Emulation.clearDeviceMetricsOverride",
            "Emulation.setEmulatedMedia",
        ):
            self.call(method)
        self.call("Emulation.setFocusEmulationEnabled", enabled=False)

    def save_screenshot(self, file: Path) -> None:
        """Save the full page as PNG. Enlarges the window first, because off-screen content is not
        drawn.
        """
        width, height, dark = self._viewport
        self.set_viewport(width, self.evaluate("document.documentElement.scrollHeight"), dark=dark)
        response = self.call("Page.captureScreenshot")
        file.write_bytes(base64.b64decode(response["data"]))
        self.set_viewport(width, height, dark=dark)


@contextmanager
def launch_browser(*flags: str) -> Iterator[BrowserTab]:
    """Run Chromium with an empty temporary profile and yield its tab."""
    program = shutil.which("chromium")
    assert program, "chromium is missing: make test installs it"
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        process = subprocess.Popen(
            [
                program,
                "--headless",
                "--disable-gpu",
                "--disable-quic",
                "--no-first-run",
                "--disable-background-networking",
                "--disable-component-update",
                "--disable-sync",
                "--hide-scrollbars",
                "--remote-debugging-port=0",
                "--remote-allow-origins=*",
                f"--user-data-dir={profile}",
                *(("--no-sandbox",) if os.geteuid() == 0 else ()),
                *flags,
                "about:blank",
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.PIPE,
            text=True,
        )
        try:
            assert process.stderr is not None
            address = next(line.split()[-1] for line in process.stderr if "listening on" in line)
            devtools_address = address.split("/")[2]
            with urllib.request.urlopen(
                f"http://{devtools_address}/json", timeout=BROWSER_TIMEOUT_S
            ) as response:
                tab = next(target for target in json.load(response) if target["type"] == "page")
            with connect(tab["webSocketDebuggerUrl"], max_size=None) as socket:
                yield BrowserTab(socket)
        finally:
            process.terminate()
            process.wait(BROWSER_TIMEOUT_S)
