"""The Lua script with which Envoy asks an authentication service to approve a request.

Envoy's own filter for this, ext_authz, approves only on 200, and cannot encode the request's path
as a parameter. `executor/leader/deploy/forward_auth_probe.py` imitates this script's check.
"""

from __future__ import annotations

CHECK_METADATA = "mill.auth_check"
"""The namespace of the dynamic metadata in which the script records its decision."""

CHECK_TIMEOUT_MS = 10_000
"""Long enough for the authentication service to refresh a token at its identity provider."""

UNAVAILABLE_MESSAGE = "The authentication service is unavailable"

IDENTITY_HEADERS = (
    "x-mill-user",
    *(f"remote-{field}" for field in ("user", "groups", "name", "email", "sub")),
    *(
        f"x-forwarded-{field}"
        for field in ("user", "groups", "email", "preferred-username", "access-token")
    ),
)
IDENTITY_PREFIXES = ("x-auth-request-", "x-authentik-", "x-tinyauth-", "x-webauth-")
"""The identity headers of common authentication services. An application may trust them although
`auth_headers` omits them, so they are always removed.
"""

PATH_OVERRIDE_HEADERS = ("x-original-url", "x-rewrite-url")
"""Some frameworks serve the path in these headers, which would not be the one that was checked."""

_CONNECTION_HEADERS = (
    "connection",
    "content-length",
    "expect",
    "keep-alive",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
)
"""Headers that describe one connection or body, and so are not copied to another message."""

_FORWARDING_HEADERS = (
    "forwarded",
    "forwarded-for",
    "front-end-https",
    "x-forwarded",
    "x-real-ip",
    "x-proxyuser-ip",
    "x-appengine-remote-addr",
    "cloudfront-viewer-address",
    "cf-connecting-ip",
    "cf-connecting-ipv6",
    "cf-pseudo-ipv4",
    "x-host",
    "x-scheme",
    "x-url-scheme",
    "x-http-method",
    "x-http-method-override",
    "x-method-override",
    "x-authelia-url",
)
_FORWARDING_PREFIXES = ("x-forwarded-", "x-original-", "x-envoy-")
"""Headers from which an authentication service may take the client's address, the original request
or a setting. The check omits them even behind a trusted proxy, since most proxies pass on what
their client sent. So it does names that end in `client-ip`.
"""


def _lua_list(*names: str) -> str:
    return "{" + ", ".join(f'"{name}"' for name in names) + "}"


def _lua_set(*names: str) -> str:
    return "{" + ", ".join(f'["{name}"] = true' for name in names) + "}"


CHECK_LUA = (
    f"""
local METADATA, TIMEOUT_MS = "{CHECK_METADATA}", {CHECK_TIMEOUT_MS}
local UNAVAILABLE = "{UNAVAILABLE_MESSAGE}\\n"
local REMOVED = {_lua_set(*IDENTITY_HEADERS, *PATH_OVERRIDE_HEADERS)}
local REMOVED_PREFIXES = {_lua_list(*IDENTITY_PREFIXES)}
local CONNECTION = {_lua_set(*_CONNECTION_HEADERS)}
local FORWARDING = {_lua_set(*_FORWARDING_HEADERS)}
local FORWARDING_PREFIXES = {_lua_list(*_FORWARDING_PREFIXES)}
"""
    + r"""
-- CGI, WSGI, Rack and PHP read `Remote_User` or `Remote.User` as `Remote-User`.
local function normalize_name(name)
  return (name:gsub("%W", "-"))
end

local function has_prefix(name, prefixes)
  for _, prefix in ipairs(prefixes) do
    if name:sub(1, #prefix) == prefix then return true end
  end
  return false
end

local function to_list(value)
  return type(value) == "table" and value or {value}
end

local function escape(char)
  return ("%%%02X"):format(char:byte())
end

-- Decode the escapes that every server decodes, so that `/%61dmin` meets the rules for `/admin`.
local function decode_unreserved(path)
  return (path:gsub("%%(%x%x)", function(hex)
    return string.char(tonumber(hex, 16)):match("[%w._~-]")
  end))
end

-- Encode a path and query as the value of one parameter. The path's valid escapes are kept, so
-- that the service matches its rules against the decoded path.
local function encode_parameter(path, query)
  path = path:gsub("[^%w/._~%%-]", escape):gsub("%%(%x?%x?)", function(hex)
    return #hex < 2 and "%25" .. hex
  end)
  return path .. query:gsub("[^%w/._~-]", escape)
end

-- Remove the client's identity headers from the request. Return the headers that the check keeps.
local function sanitize_headers(headers, auth_headers)
  local listed, removed, kept = {}, {}, {}
  for _, name in ipairs(auth_headers) do listed[normalize_name(name)] = true end
  for name, value in pairs(headers) do
    local normal = normalize_name(name)
    if listed[normal] or REMOVED[normal] or has_prefix(normal, REMOVED_PREFIXES) then
      removed[name] = true
    elseif not (name:sub(1, 1) == ":" or CONNECTION[normal] or FORWARDING[normal]
        or has_prefix(normal, FORWARDING_PREFIXES) or normal:sub(-9) == "client-ip") then
      kept[name] = kept[name] or {}
      table.insert(kept[name], value)
    end
  end
  for name in pairs(removed) do headers:remove(name) end
  -- Only upgrades still have this header. A proxy in the container drops the headers it lists.
  if headers:get("connection") then headers:replace("connection", "upgrade") end
  return kept
end

-- Add the check's own method and path, and the headers that describe the client's request.
local function describe_request(check, handle, host, url, style)
  local headers = handle:headers()
  local method = headers:get(":method")
  local path, query = headers:get(":path"):match("^([^?]*)(.*)$")
  path = decode_unreserved(path)
  local uri = path .. query
  local scheme = (headers:get("x-forwarded-proto") or ""):lower() == "https" and "https" or "http"
  local peer = handle:streamInfo():downstreamRemoteAddress()
  local address = peer:match("^%[(.*)%]") or peer:match("^[^:]*")
  -- Without a trusted proxy, all earlier entries come from the client itself.
  if peer == handle:streamInfo():downstreamDirectRemoteAddress() then
    headers:replace("x-forwarded-for", address)
  end
  check[":authority"] = host
  check[":method"] = style == "fixed" and "GET" or method
  check[":path"] = url .. (
    style == "fixed" and "" or style == "parameter" and encode_parameter(path, query)
    or style == "path" and path or uri
  )
  check["content-length"] = "0"
  check["x-forwarded-for"], check["x-real-ip"] = address, address
  check["x-envoy-external-address"] = address
  check["x-forwarded-proto"], check["x-forwarded-host"] = scheme, host
  check["x-forwarded-method"], check["x-original-method"] = method, method
  check["x-forwarded-uri"], check["x-original-uri"] = uri, uri
  check["x-original-url"] = scheme .. "://" .. host .. uri
  -- Without it, an oauth2-proxy that several hosts share returns the visitor to its own host.
  check["x-auth-request-redirect"] = check["x-original-url"]
  -- Retry the check whenever the request itself would be retried; see path_matching.py.
  check["x-envoy-retry-on"] = headers:get("x-envoy-retry-on")
  check["x-envoy-max-retries"] = headers:get("x-envoy-max-retries")
end

local function plain_response(status, text)
  return {[":status"] = status, ["content-type"] = "text/plain"}, text
end

-- Return nothing if the request is approved, and otherwise the client's response headers and body.
local function check_request(handle)
  local headers, context = handle:headers(), handle:filterContext()
  -- Envoy routes `app.example.com:1@other.example.com` to the first host, but a URL parser reads
  -- the second.
  local host = headers:get(":authority"):lower()
  local name = host:gsub(":%d*$", "")
  if not (name:find("^[%w._-]+$") or name:find("^%[[%x:.]+%]$")) then
    return plain_response("400", "invalid Host header\n")
  end
  local auth_headers = context:get("auth_headers") or {}
  local check = sanitize_headers(headers, auth_headers)
  describe_request(check, handle, host, context:get("url"), context:get("style"))
  local response, body = handle:httpCall(context:get("cluster"), check, nil, {
    timeout_ms = TIMEOUT_MS, return_duplicate_headers = true, send_xff = false,
  })
  -- The call has invalidated all objects that Envoy returned before it.
  local metadata = handle:streamInfo():dynamicMetadata()
  local status = tonumber(response[":status"])
  if status < 200 or status >= 500 then return plain_response("503", UNAVAILABLE) end
  if status >= 300 then
    for key in pairs(response) do
      if CONNECTION[key] or key:sub(1, 8) == "x-envoy-" then response[key] = nil end
    end
    metadata:set(METADATA, "denied", true)
    return response, body
  end
  for _, key in ipairs(auth_headers) do
    for _, value in ipairs(to_list(response[key])) do handle:headers():add(key, value) end
  end
  if response["set-cookie"] then
    metadata:set(METADATA, "cookies", to_list(response["set-cookie"]))
  end
  metadata:set(METADATA, "approved", true)
end

function envoy_on_request(handle)
  -- After an uncaught Lua error, Envoy would continue with the next filter.
  local ok, response, body = pcall(check_request, handle)
  if not ok then
    handle:logErr(tostring(response))
    response, body = plain_response("503", UNAVAILABLE)
  end
  if response then handle:respond(response, body) end
end

-- A refreshed session cookie must reach the client.
function envoy_on_response(handle)
  local decision = handle:streamInfo():dynamicMetadata():get(METADATA)
  for _, cookie in ipairs(decision and decision.cookies or {}) do
    handle:headers():add("set-cookie", cookie)
  end
end
"""
)
