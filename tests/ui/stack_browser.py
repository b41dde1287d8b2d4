"""Chromium in front of a simulated stack, whose nodes have no sockets."""

from __future__ import annotations

import json
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import httpx

from tests.releases.cluster import ADMIN_TOKEN, send_request
from tests.releases.ordinary_stack import Stack
from tests.side_effects.world import World
from tests.ui.browser import BrowserTab

OPEN_FORM_JS = """window.form = [...document.querySelectorAll("main form")]
    .findLast(form => form.getAttribute("action").includes(%s) && form.textContent.includes(%s));
for (let item = form; item; item = item.parentElement) if (item.matches("details")) item.open = true;
(({left, right}) => left >= 0 && right <= screen.width && form.scrollWidth <= form.clientWidth)(
    form.getBoundingClientRect())"""  # noqa: E501


class StackBrowser:
    """A tab that checks that each page and form fits its screen. It gets no live updates.

    The test and the browser's requests take turns on the stack's event loop: `turn` is free only
    while the test waits for the browser.
    """

    def __init__(self, tab: BrowserTab, url: str, turn: threading.Lock) -> None:
        self.tab = tab
        self._url = url
        self._turn = turn

    def open(self, path: str) -> str:
        """Load a page, and return its text."""
        self._wait_for(self.tab.navigate, self._url + path)
        return self._read_page()

    def open_form(self, action: str, words: str = "") -> str:
        """Open the last confirmation with `words` whose path has `action`, and return its text."""
        script = OPEN_FORM_JS % (json.dumps(action), json.dumps(words))
        assert self.tab.evaluate(script), f"{action} does not fit"
        return self.tab.evaluate("form.innerText")

    def submit(self, **fields: str) -> str:
        """Fill in and send the open form, and return the next page's text."""
        for name, value in fields.items():
            self.tab.evaluate(f"form.{name}.value = {json.dumps(value)}")
        self._wait_for(self.tab.evaluate, "form.querySelector('button').click()")
        self._wait_for(self.tab.wait_until, "!window.form && document.readyState === 'complete'")
        return self._read_page()

    def _read_page(self) -> str:
        assert self.tab.evaluate("document.documentElement.scrollWidth <= screen.width")
        return self.tab.evaluate("document.querySelector('main').innerText")

    def _wait_for(self, step: Callable[[str], object], argument: str) -> None:
        self._turn.release()
        try:
            step(argument)
        finally:
            self._turn.acquire()


@contextmanager
def browse_stack(stack: Stack | World, tab: BrowserTab) -> Iterator[StackBrowser]:
    """Pass the tab's requests to a follower of the stack, and log in as an admin."""
    turn = threading.Lock()
    is_over = False

    class Relay(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            with suppress(ConnectionError):  # the tab has left the page
                if self.path.startswith(("/stream?", "/follow?")):
                    self._respond(
                        httpx.Response(200, headers={"content-type": "text/event-stream"})
                    )
                    self.rfile.read()
                    return
                body = self.rfile.read(int(self.headers.get("content-length", 0)))
                url = stack.cluster.follower_url + self.path
                headers = {**self.headers, "Accept-Encoding": "identity"}
                request = httpx.Request(self.command, url, headers=headers, content=body)
                with turn:
                    if not is_over:
                        self._respond(send_request(stack.cluster, request))

        def do_POST(self) -> None:
            self.do_GET()

        def log_message(self, *_: Any) -> None:
            """Keep the requests out of the test's output."""

        def _respond(self, response: httpx.Response) -> None:
            self.send_response_only(response.status_code)
            for name, value in response.headers.multi_items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(response.content)

    with ThreadingHTTPServer(("127.0.0.1", 0), Relay) as server, turn:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            browser = StackBrowser(tab, f"http://127.0.0.1:{server.server_port}", turn)
            browser.open("/login")
            tab.evaluate("window.form = document.querySelector('.login [name=token]').form; null")
            browser.submit(token=ADMIN_TOKEN)
            yield browser
        finally:
            is_over = True
            server.shutdown()
