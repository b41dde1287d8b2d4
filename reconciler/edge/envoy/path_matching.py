"""Match a request to its route however the path is encoded, but forward the path as sent.

Servers may read `//api`, `/%61pi`, `/api;v=1` and `/api%2Fx` as `/api` or below it. Routes are
therefore matched on the normalized path; otherwise these could bypass the route for `/api`. The
original path is forwarded, because `%2F` occurs in many names and `//` in embedded URLs. Only dot
segments (`/x/../api`, in any encoding) are resolved permanently, as browsers do, since no two
parsers agree on them.

Envoy runs this Lua filter unless the path is plain (`request_dispatch.py`). Behaviour common to all
hosts is also here, because Envoy rebuilds every host's routes when one is added.
"""

from __future__ import annotations

import re
from functools import lru_cache

from reconciler.edge.agent_absence import ABSENCE_MARKER_FILE

_SEPARATOR_PATTERN = r"(?:/|\\|%2[Ff]|%5[Cc])"
_SEPARATOR_RE = re.compile(_SEPARATOR_PATTERN)
_ESCAPE_RE = re.compile("%[0-9A-Fa-f]{2}")
_CHARACTER_RE = re.compile("%[0-9A-Fa-f]{2}|.")
_LITERAL_CHAR_RE = re.compile("[A-Za-z0-9._~!$&'()*+,=:@-]")  # RFC 3986, 3.3, without `;`

HEALTH_POLL_FILE = "health.polled"
"""A file in Envoy's directory, touched whenever another machine requests the health path."""
HEALTH_PATH = "/.well-known/mill/health"
"""The node answers this path for every host: load balancers send an IP address or no host."""
HOOKS_PATH, HOOKS_HOST = "/.well-known/mill/hooks/", "-hooks.invalid"
"""Webhook paths are routed to the node's API through a host that no manifest can name. Forges can
then deliver webhooks to the ingress while the API port stays private.
"""
ACME_CHALLENGE_PATH = "/.well-known/acme-challenge/"
"""The path prefix of ACME HTTP challenges."""

PLAIN_TARGET_PATTERN = r"(?:/[^/.%;\\?][^/%;\\?]*)*/?(?:\?.*)?"
"""Matches a request target whose path has only one reading: it has no `%`, `;` or backslash, and no
segment is empty or starts with a dot. The script would leave such a request unchanged.
"""
AMBIGUOUS_PATH_PARTS = ("%", ";", "\\", "//", "/.")
"""A path that contains none of these is plain."""

SAFE_METHODS = ("GET", "HEAD", "OPTIONS")  # RFC 9110, 9.2.1
SAFE_METHOD_RETRY_HEADERS = {"x-envoy-retry-on": "reset", "x-envoy-max-retries": "1"}
"""Safe methods are retried even if the service had received the request. They are retried only
once, because a request that crashes one replica would crash them all.
"""

FIND_ROUTE_LUA = (
    r"""
-- Decode the escapes of characters that are valid in a segment, and write all others in upper case.
-- Services treat these spellings as equal (RFC 3986, 6.2.2).
local function normalize_escapes(text)
  return (text:gsub("%%(%x%x)", function(hex)
    local char = string.char(tonumber(hex, 16))
    return char:find("[%w%-._~!$&'()*+,=:@]") and char or "%" .. hex:upper()
  end))
end

-- Call `visit` with each separator and the segment that follows it, both as the client sent them.
local function for_each_segment(path, visit)
  local start, separator, search_from = 1, "", 1
  while true do
    local index = path:find("[/\\%%]", search_from)
    if not index then return visit(separator, path:sub(start)) end
    local width = 1
    if path:byte(index) == 37 then
      local hex = path:sub(index + 1, index + 2):lower()
      width = (hex == "2f" or hex == "5c") and 3 or 0
    end
    search_from = index + 1
    if width > 0 then
      if index > 1 then visit(separator, path:sub(start, index - 1)) end
      separator, start = path:sub(index, index + width - 1), index + width
      search_from = start
    end
  end
end

-- Return a segment without its parameters (RFC 3986, 3.3), which some servers ignore.
local function segment_name(segment)
  if not segment:find("[%%;]") then return segment end
  return normalize_escapes((segment:gsub(";.*", "")))
end

-- Resolve `.` and `..` segments in any encoding (RFC 3986, 5.2.4).
local function remove_dot_segments(path)
  local kept, has_dots, ends_in_dots = {}, false, false
  for_each_segment(path, function(separator, segment)
    local name = segment_name(segment)
    ends_in_dots = name == "." or name == ".."
    if ends_in_dots then
      has_dots = true
      if name == ".." then kept[#kept] = nil end
    else
      kept[#kept + 1] = {separator, segment}
    end
  end)
  if not has_dots then return path end
  local parts = {}
  for index, pair in ipairs(kept) do
    parts[#parts + 1] = (index == 1 and "/" or pair[1]) .. pair[2]
  end
  if ends_in_dots then parts[#parts + 1] = "/" end
  return table.concat(parts)
end

-- Trim escaped spaces and control characters: Spring before 4.3 reads `admin%20` as `admin`.
local function trim_segment(name)
  local from, to = 1, #name
  while name:find("^%%[01]%x", from) or name:find("^%%20", from) do from = from + 3 end
  while to - 2 >= from and (name:find("^%%[01]%x", to - 2) or name:find("^%%20", to - 2)) do
    to = to - 3
  end
  return name:sub(from, to)
end

-- Return the path that routes are matched against. With `trim`, also trim each segment.
local function normalize_path(path, trim)
  local parts = {}
  local is_empty = false
  for_each_segment(path, function(_, segment)
    local name = segment_name(segment)
    if trim then name = trim_segment(name) end
    is_empty = name == ""
    if not is_empty then parts[#parts + 1] = "/" .. name end
  end)
  return table.concat(parts) .. (is_empty and "/" or "")
end

-- Return the path as a lenient service reads it, or nil if it has no escape that could matter. Such
-- a service decodes twice, ends the path at an escaped delimiter, or trims segments.
local function parse_leniently(path)
  if not path:find("%%[0-3]%x") then return nil end
  path = path:gsub("%%([25]+)", function(run)
    local index = 1
    while run:sub(index, index + 1) == "25" do index = index + 2 end
    return "%" .. run:sub(index)
  end)
  path = path:gsub("%%3[Bb]", ";"):gsub("%%00.*", ""):gsub("%%3[Ff].*", ""):gsub("%%23.*", "")
  return normalize_path(remove_dot_segments(path), true)
end

-- Return PATH of `//NAME/PATH`, which some services read as a host and a path (RFC 3986, 4.2).
local function strip_authority(path)
  local rest = path:match("^[/\\][/\\]+[^/\\]*(.*)$")
  return rest and normalize_path(remove_dot_segments(rest == "" and "/" or rest), true)
end

-- Normalize as many leading segments of `path` as `route` has, and leave the others unchanged.
local function normalize_prefix(path, route)
  local _, depth = route:gsub("/[^/]+", "")
  local parts, first = {}, true
  for_each_segment(path, function(separator, segment)
    if depth > 0 then
      local name = segment_name(segment)
      if name ~= "" then parts[#parts + 1], depth = "/" .. name, depth - 1 end
    else
      parts[#parts + 1], first = (first and "/" or separator) .. segment, false
    end
  end)
  -- Never return `//NAME`, which would redirect the client to another host.
  return (("/" .. table.concat(parts)):gsub("^[/\\]+", "/"))
end

-- Return the first of a host's routes (longest first) that matches `path`. This must agree with
-- `_set_path_match` in routes.py.
local function match_route(path, routes)
  for _, route in ipairs(routes) do
    local prefix = route.path == "/" and "" or route.path
    local head, tail = path:sub(1, #prefix), path:sub(#prefix + 1)
    if route.guarded then
      prefix, head = prefix:lower(), head:lower()
      tail = tail:gsub("^%.+%a[^/]*", ""):gsub("^%.+$", ""):gsub("^%.+/", "/")
    end
    if head == prefix and (tail == "" or tail:sub(1, 1) == "/") then return route end
  end
  return {path = ""}
end

-- Envoy chose the filters by the original path. If another interpretation of that path needs other
-- filters, return nil and a normalized path to redirect to. Otherwise return the path to forward.
local function resolve_ambiguity(path, forwarded, routes)
  local original_route = match_route(path, routes)
  local normal_route = match_route(normalize_path(forwarded), routes)
  local lenient, after_authority = parse_leniently(forwarded), strip_authority(forwarded)
  local other = lenient and match_route(lenient, routes) or normal_route
  if other.filters and other ~= original_route and other ~= normal_route then
    return nil, normalize_prefix(lenient, other.path)
  end
  if normal_route ~= original_route and (normal_route.filters or original_route.filters) then
    return nil, normalize_prefix(forwarded, normal_route.path)
  end
  other = after_authority and match_route(after_authority, routes) or original_route
  if other.filters and other ~= original_route then return (forwarded:gsub("^[/\\]+", "/")) end
  return forwarded
end

-- Select the route by the normalized path, and then restore the path that the service receives.
local function find_route(handle, headers, target)
  local query_start = target:find("?", 1, true) or #target + 1
  local path, query = target:sub(1, query_start - 1), target:sub(query_start)
  local forwarded = remove_dot_segments(path)
  local routed = normalize_path(forwarded)
  local routes = handle:virtualHost():metadata():get("routes")
  if routes then
    local resolved, redirect = resolve_ambiguity(path, forwarded, routes)
    if redirect == path then return handle:respond({[":status"] = "400"}, "ambiguous path\n") end
    if redirect then
      return handle:respond({[":status"] = "307", ["location"] = redirect .. query}, "")
    end
    forwarded = resolved
  end
  local is_hook = routed:sub(1, #"HOOKS_PATH") == "HOOKS_PATH"
  if routed == path and forwarded == path and not is_hook then return end
  local host = headers:get(":authority")
  if is_hook then headers:replace(":authority", "HOOKS_HOST") end
  headers:replace(":path", routed .. query)
  handle:clearRouteCache()
  handle:metadata()  -- makes Envoy select and cache the route
  headers:replace(":path", forwarded .. query)
  if is_hook then headers:replace(":authority", host) end
end

-- A machine reaches itself from the address that it connects to, or from 127.0.0.1.
local polled_at = 0
local function record_health_poll(handle)
  if os.time() == polled_at then return end
  local info = handle:streamInfo()
  local peer = info:downstreamDirectRemoteAddress():match("^(.*):")
  if peer == "127.0.0.1" or peer == info:downstreamDirectLocalAddress():match("^(.*):") then
    return
  end
  polled_at = os.time()
  io.open("HEALTH_POLL_FILE", "w"):close()
end

local function is_agent_absent()
  local marker = io.open("ABSENCE_MARKER_FILE")
  return marker ~= nil and marker:close()
end

function envoy_on_request(handle)
  local headers = handle:headers()
  local method = headers:get(":method")
  if IS_SAFE_METHOD then SET_RETRY_HEADERS end
  local target = headers:get(":path")
  if not target or target:sub(1, 1) ~= "/" then return end
  if target:match("^[^?]*") == "HEALTH_PATH" then
    pcall(record_health_poll, handle)
    if handle:virtualHost():metadata():get("starting") then
      return handle:respond({[":status"] = "503", ["content-type"] = "text/plain"}, "starting\n")
    end
    local reason = handle:virtualHost():metadata():get("stale")
    if reason or is_agent_absent() then
      local body = reason == "departing" and "departing\n" or "stale\n"
      return handle:respond({[":status"] = "503", ["content-type"] = "text/plain"}, body)
    end
    return handle:respond({[":status"] = "200", ["content-type"] = "text/plain"}, "serving\n")
  end
  -- Limit the work, because this script blocks all other requests of the Envoy worker.
  if (target:find("?", 1, true) or #target) > 32000 then
    return handle:respond({[":status"] = "414"}, "URI Too Long\n")
  end
  -- After an uncaught Lua error, Envoy would forward the original path and bypass access rules.
  local ok, message = pcall(find_route, handle, headers, target)
  if not ok then
    handle:logErr(message)
    handle:respond({[":status"] = "400"}, "the path cannot be read\n")
  end
end
""".replace("HEALTH_PATH", HEALTH_PATH)
    .replace("HEALTH_POLL_FILE", HEALTH_POLL_FILE)
    .replace("ABSENCE_MARKER_FILE", ABSENCE_MARKER_FILE)
    .replace("HOOKS_PATH", HOOKS_PATH)
    .replace("HOOKS_HOST", HOOKS_HOST)
    .replace("IS_SAFE_METHOD", " or ".join(f'method == "{name}"' for name in SAFE_METHODS))
    .replace(
        "SET_RETRY_HEADERS",
        " ".join(f"headers:replace{pair!r}" for pair in SAFE_METHOD_RETRY_HEADERS.items()),
    )
)


@lru_cache(1024)
def normalize_route_path(path: str) -> str:
    """Normalize a route's path in the same way that the Lua filter normalizes a request's."""
    names = (
        _ESCAPE_RE.sub(_normalize_escape, segment.partition(";")[0])
        for segment in _SEPARATOR_RE.split(path)
    )
    return "/" + "/".join(filter(None, names))


def prefix_regex_for_any_encoding(prefix: str) -> str:
    """Return a regular expression that matches every encoding of the normalized `prefix`."""
    return "^" + "".join(
        f"{_SEPARATOR_PATTERN}+"
        + "".join(map(_char_pattern, _CHARACTER_RE.findall(segment)))
        + r"(?:;[^/\\?]*)?"
        for segment in prefix.split("/")
        if segment
    )


def prefix_regex_with_optional_slash(prefix: str) -> str:
    """Return a regular expression for any encoding of `prefix` and an optional trailing slash."""
    return f"{prefix_regex_for_any_encoding(prefix)}{_SEPARATOR_PATTERN}?"


def access_restricted_path_regex(prefix: str) -> str:
    """Return a regular expression for every path that a service may treat as `prefix` or below it,
    so that access rules cannot be bypassed.

    Many services ignore case, or also serve `/admin` as `/admin.json` and `/admin.`.
    """
    return rf"(?i:{re.escape(prefix)})(?:\.+(?:[A-Za-z][^/]*)?)?(?:/.*)?"


def _normalize_escape(escape: re.Match[str]) -> str:
    char = chr(int(escape[0][1:], 16))
    return char if _LITERAL_CHAR_RE.fullmatch(char) else escape[0].upper()


def _char_pattern(char: str) -> str:
    """Return a regular expression for a character or its equivalent percent-encoding."""
    if len(char) > 1:
        return f"(?i:{char})"
    if not _LITERAL_CHAR_RE.fullmatch(char):
        return re.escape(char)
    return f"(?:{re.escape(char)}|(?i:%{ord(char):02x}))"
