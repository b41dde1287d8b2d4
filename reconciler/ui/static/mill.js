// Progressive enhancement: relative times, live updates and keyboard shortcuts. Only the shell requires JavaScript.
"use strict";

const skew = Date.parse(document.documentElement.dataset.now) - Date.now(); // use the cluster's clock instead of the browser's
const now = () => Date.now() + skew;
const formatTime = (time = now()) => new Date(time).toISOString().slice(11, 19);

function formatDuration(seconds) {
  if (seconds < 100) return `${seconds}\u00a0s`;
  const minutes = Math.round(seconds / 60);
  if (minutes < 60) return `${minutes}\u00a0min`;
  if (minutes < 1440) return `${Math.floor(minutes / 60)}\u00a0h` + (minutes % 60 && minutes < 600 ? ` ${minutes % 60}\u00a0min` : "");
  const days = Math.round(minutes / 1440);
  return `${days}\u00a0day${days === 1 ? "" : "s"}`;
}

function updateRelativeTimes(page = document) {
  for (const time of page.querySelectorAll("time[data-ago]")) {
    const seconds = Math.round((now() - Date.parse(time.dateTime)) / 1000);
    const words = seconds < -2 ? `in ${formatDuration(-seconds)}` : seconds < 2 ? "just now" : `${formatDuration(seconds)} ago`;
    if (time.textContent !== words) time.textContent = words;
  }
}

const main = document.getElementById("main");
const live = document.getElementById("live");
const newer = document.getElementById("newer");
const clock = document.getElementById("clock");
// The response to a form has the form's URL, which is not a page.
if (document.documentElement.dataset.url) history.replaceState(null, "", document.documentElement.dataset.url);
const formResult = document.getElementById("form-result"), formSubject = formResult?.parentElement.dataset.resultOf;

// Updates do not know the result of the form, so it is copied into each; to the top if its object is gone.
function keepFormResult(page) {
  const places = [...page.querySelectorAll("[data-result-of]")];
  if (!formResult) return;
  const copy = formResult.cloneNode(true);
  copy.autofocus = false;
  (places.find(place => place.dataset.resultOf === formSubject) ?? places[0]).append(copy);
}

// The server streams the whole page. Each region is replaced whole, unless it is in use. Nothing else changes.
const listRegions = page => [...page.querySelectorAll("[data-region]")];
const describeLayout = page => listRegions(page).map(region => region.id).join();
const describeAssets = page => [...page.querySelectorAll("[rel=stylesheet], script")].map(item => item.outerHTML).join();

function isInUse(region) {
  const focused = document.activeElement, selection = getSelection();
  return !!region.querySelector(".action[open], dialog[open]") || region.matches(":popover-open")
    || (focused.tabIndex >= 0 && region.contains(focused))
    || (!selection.isCollapsed && selection.containsNode(region, true));
}

// A plan stays with its buttons until the user loads another, or until its own commit has passed the gates.
function wouldSwapPlan(region, updated) {
  const { review, commit } = region.dataset;
  return !!review && review !== updated.dataset.review && (!!updated.dataset.review || commit !== updated.dataset.commit);
}

let pendingPage; // the newest page, for as long as a part of it is not shown
function showPendingPage() {
  const page = pendingPage;
  if (!page) return;
  for (const root of [document, page]) updateRelativeTimes(root);
  for (const fold of page.querySelectorAll(".fold")) fold.open = document.getElementById(fold.id)?.open ?? fold.open;
  const isPageFree = !isInUse(document.body) && !document.querySelector("[data-review]");
  if (isPageFree && describeAssets(page) !== describeAssets(document)) { // the node was upgraded
    pendingPage = null;
    return location.reload();
  }
  if (isPageFree && describeLayout(page) !== describeLayout(document)) { // an object of the page has come or gone
    main.replaceChildren(...page.getElementById("main").cloneNode(true).childNodes);
    followLog();
  }
  let isBehind = describeLayout(page) !== describeLayout(document);
  pendingPage = isBehind ? page : null;
  for (const region of listRegions(document)) {
    const updated = listRegions(page).find(item => item.id === region.id);
    if (!updated || region.isEqualNode(updated)) continue;
    const isOtherPlan = wouldSwapPlan(region, updated);
    if (isOtherPlan || isInUse(region)) {
      pendingPage = page;
      isBehind ||= isOtherPlan || (!region.querySelector(".action[open]") && region.textContent !== updated.textContent);
    } else {
      region.replaceWith(updated.cloneNode(true));
    }
  }
  newer.hidden = !isBehind;
  applyFilter();
}

const VIEW_OPTIONS = ["previews", "range", "environment", "at"]; // query parameters that live updates must keep
let stream, reconnectTimer, isSessionOver = false;
function listen() {
  stream?.close();
  clearTimeout(reconnectTimer);
  if (document.hidden || isSessionOver) return; // a browser has only six connections to a server
  const options = new URLSearchParams(location.search), query = new URLSearchParams({ page: location.pathname });
  if (!options.get("q")) query.set("index", document.documentElement.dataset.index); // the next search needs all rows at once
  for (const [name, value] of options) if (VIEW_OPTIONS.includes(name)) query.set(name, value);
  stream = new EventSource(`/stream?${query}`);
  stream.onopen = () => { live.textContent = ""; };
  stream.onmessage = event => {
    pendingPage = new DOMParser().parseFromString(event.data, "text/html");
    keepFormResult(pendingPage);
    document.title = pendingPage.title;
    showPendingPage();
  };
  stream.addEventListener("over", () => {
    isSessionOver = true;
    connect();
    live.innerHTML = `Your session ended at ${formatTime()}. This page is no longer updated. <a>Log in again</a>`;
    live.querySelector("a").href = `/login?${new URLSearchParams({ next: location.pathname + location.search + location.hash })}`;
    resumeSession();
  });
  stream.onerror = () => {
    live.textContent ||= `Connection lost at ${formatTime()}. This page may be out of date. Reconnecting...`;
    if (stream.readyState === EventSource.CLOSED) reconnectTimer = setTimeout(listen, 2000); // EventSource does not retry after an HTTP error
  };
}

// Browsers do not send the fragment of a link such as /sources#prod, so the login page adds it to its target.
const loginTarget = document.querySelector(".login [name=next]");
if (loginTarget && location.hash && !loginTarget.value.includes("#")) {
  loginTarget.value += location.hash;
  document.querySelector(".login a.button")?.setAttribute("href", `/sign-in?${new URLSearchParams({ next: loginTarget.value })}`);
}

const findFilter = () => document.querySelector("input[data-filter]");
function applyFilter() {
  const filter = findFilter();
  if (!filter) return;
  const words = filter.value.toLowerCase().split(/\s+/);
  const rows = [...document.querySelectorAll(filter.dataset.filter)];
  for (const row of rows) row.hidden = !words.every(word => row.textContent.toLowerCase().includes(word));
  document.getElementById("none").hidden = rows.some(row => !row.hidden);
}

document.addEventListener("input", event => {
  if (event.target.dataset.filter) applyFilter();
  if ("line" in event.target.dataset) event.target.form.querySelector("code span").textContent = event.target.value.replaceAll(" ", "");
  if (event.target.dataset.option) { // the shell needs its quotes
    const reason = event.target.value.trim().replaceAll("'", "'\\''");
    event.target.form.querySelector("code i").textContent = reason && ` ${event.target.dataset.option} '${reason}'`;
  }
  if (event.target.dataset.flag) {
    const flag = ` ${event.target.dataset.flag}`;
    const command = event.target.form.querySelector(".submit-row code").firstChild;
    command.textContent = command.textContent.replace(flag, "") + (event.target.checked ? flag : "");
  }
});
const DOUBLE_CLICK_MS = 2000;
let submittedAt = -Infinity;
document.addEventListener("submit", event => { // the second click would be refused as stale, and hide the result of the first
  if (!event.target.matches(".confirmation")) return;
  if (event.timeStamp - submittedAt < DOUBLE_CLICK_MS) return event.preventDefault();
  submittedAt = event.timeStamp;
  event.submitter?.setAttribute("aria-busy", "true");
});
document.addEventListener("click", event => {
  for (const open of document.querySelectorAll(".action[open]")) if (!open.contains(event.target)) open.open = false;
  if (event.detail) event.target.closest("a, summary")?.blur(); // the focus of a mouse click would stop its region's updates
});
document.addEventListener("keydown", event => {
  if (event.key === "/" && live && !event.target.closest("input, textarea, select") && !document.querySelector("dialog[open]")) {
    event.preventDefault();
    if (findFilter()) findFilter().focus(); else location.assign("/services?q=");
  }
  if (event.key === "Escape") {
    const open = document.querySelector(".action[open]");
    open?.querySelector("summary").focus();
    open?.removeAttribute("open");
  }
});

// Logs have their own stream, because the page is only sent again when the cluster changes.
const MAX_LINES = 500;
let logStream, logTimer, pendingLines = [];
function showPendingLines() {
  const list = document.querySelector(".log-tail"), batch = pendingLines.slice(-MAX_LINES).map(item => JSON.parse(item));
  pendingLines = [];
  if (!list) return;
  const nodes = JSON.parse(document.querySelector("[data-nodes]").dataset.nodes);
  const atEnd = list.scrollTop + list.clientHeight > list.scrollHeight - 40;
  for (const data of batch) {
    const line = list.appendChild(document.createElement("li"));
    line.className = data.stream === "stderr" ? "stderr" : "";
    for (const [tag, text] of [["time", data.ts.slice(11, 19)], ["span", nodes[data.alloc] ?? data.alloc], ["b", data.line]])
      line.appendChild(document.createElement(tag)).textContent = text;
    line.firstChild.dateTime = data.ts;
  }
  while (list.children.length > MAX_LINES) list.firstElementChild.remove();
  if (atEnd) list.scrollTop = list.scrollHeight;
}

function followLog() {
  logStream?.close();
  clearTimeout(logTimer);
  const list = document.querySelector(".log-tail");
  if (!list || document.hidden || isSessionOver) return;
  showPendingLines();
  const after = [...list.querySelectorAll("time")].map(time => time.dateTime).sort().at(-1) ?? "";
  logStream = new EventSource(`/follow?${new URLSearchParams({ name: list.dataset.of, after })}`);
  logStream.addEventListener("log", event => { // render once per animation frame, and only the newest lines
    if (pendingLines.push(event.data) === 1) requestAnimationFrame(showPendingLines);
    if (pendingLines.length > 2 * MAX_LINES) pendingLines = pendingLines.slice(-MAX_LINES);
  });
  logStream.onerror = () => { // EventSource's own retry would repeat the lines since `after`
    logStream.close();
    logTimer = setTimeout(followLog, 3000);
  };
}

function connect() {
  listen();
  followLog();
}
// A sign-in in another tab replaces the session. The login page then redirects.
async function resumeSession() {
  if (!isSessionOver || (await fetch("/login", { redirect: "manual" }).catch(() => null))?.type !== "opaqueredirect") return;
  isSessionOver = false;
  connect();
}
if (live) {
  const tabs = new BroadcastChannel("signed-in");
  tabs.onmessage = resumeSession;
  tabs.postMessage("");
  document.querySelector(".log-tail")?.scrollTo(0, 1e9);
  connect();
  document.addEventListener("visibilitychange", connect);
  addEventListener("pageshow", event => { if (event.persisted) location.reload(); }); // its forms may have been used
  newer.querySelector("a").addEventListener("click", event => { event.preventDefault(); location.reload(); });
  setInterval(() => {
    showPendingPage();
    if (live.textContent) return;
    clock.textContent = formatTime();
    updateRelativeTimes();
  }, 1000);
}

// The shell dialog connects a container to the emulator in terminal.js.
const MAX_FRAME_CHARS = 32768; // characters per WebSocket frame, whose size the server limits
const shell = document.getElementById("shell");
const showShellButtons = () => document.querySelectorAll("[data-shell]").forEach(button => { button.hidden = false; });
if (shell) {
  const [output, input] = ["pre", "textarea"].map(element => shell.querySelector(element));
  let socket, terminal, queued, size = [80, 24]; // `queued` buffers input until the socket opens
  const send = (text, channel = 0) => {
    const frame = new Uint8Array([channel, ...new TextEncoder().encode(text)]);
    if (socket?.readyState === WebSocket.OPEN) socket.send(frame); else queued.push(frame);
  };
  const sendText = text => { for (let i = 0; i < text.length; i += MAX_FRAME_CHARS) send(text.slice(i, i + MAX_FRAME_CHARS)); };
  const measureSize = () => {
    const probe = output.appendChild(document.createElement("div"));
    probe.className = "probe";
    probe.textContent = "M".repeat(20);
    const { width, height } = probe.getBoundingClientRect();
    probe.remove();
    return [Math.max(20, Math.floor(20 * (output.clientWidth - 1) / width)), Math.max(4, Math.floor(output.clientHeight / height))];
  };
  showShellButtons();
  new MutationObserver(showShellButtons).observe(main, { childList: true, subtree: true });
  document.addEventListener("click", event => {
    const alloc = event.target.dataset.shell;
    if (!alloc) return;
    shell.querySelector("h2").textContent = alloc;
    shell.querySelector(".head code").textContent = `mill exec ${alloc}`;
    shell.showModal();
    input.focus();
    size = measureSize();
    terminal = new Terminal(output, sendText);
    terminal.resize(...size);
    const query = new URLSearchParams({ terminal: true, columns: size[0], rows: size[1], env: "TERM=xterm", errors: "frame" });
    socket = new WebSocket(`${location.origin.replace("http", "ws")}/shell/${alloc}?${query}`);
    socket.binaryType = "arraybuffer";
    queued = [];
    let opened = false;
    socket.onopen = () => { opened = true; queued.forEach(frame => socket.send(frame)); };
    const decoder = new TextDecoder(), target = terminal;
    socket.onmessage = ({ data }) => {
      const [channel] = new Uint8Array(data, 0, 1), rest = new Uint8Array(data, 1);
      if (channel !== 3) return target.write(decoder.decode(rest, { stream: true }));
      const end = JSON.parse(new TextDecoder().decode(rest));
      if (end.type === "exit") target.write(`\r\n${end.reason || `exited with code ${end.code}`}`);
    };
    socket.onclose = () => target.write(opened ? "\r\nconnection closed\r\n"
      : "cannot open the shell: the node is unreachable, or a proxy does not forward WebSocket connections\r\n");
  });
  new ResizeObserver(() => {
    if (!terminal || !shell.open) return;
    const now = measureSize();
    if (`${now}` === `${size}`) return;
    terminal.resize(...size = now);
    send(JSON.stringify({ type: "resize", columns: now[0], rows: now[1] }), 3);
  }).observe(output);
  input.addEventListener("keydown", event => {
    const data = event.isComposing ? "" : terminal.key(event);
    if (!data) return;
    event.preventDefault();
    sendText(data);
  });
  const write = event => {
    if (event.isComposing) return;
    sendText(input.value.replace(/\n/g, "\r"));
    input.value = "";
  };
  input.addEventListener("input", write);
  input.addEventListener("compositionend", write);
  input.addEventListener("paste", event => { event.preventDefault(); sendText(terminal.encodePaste(event.clipboardData.getData("text"))); });
  output.addEventListener("click", () => { if (getSelection().isCollapsed) input.focus({ preventScroll: true }); });
  shell.addEventListener("cancel", event => { if (document.activeElement === input) event.preventDefault(); }); // Escape goes to the program
  shell.querySelector(".head button").addEventListener("click", () => shell.close());
  shell.addEventListener("close", () => socket?.close());
}
