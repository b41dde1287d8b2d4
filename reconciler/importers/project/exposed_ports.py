"""Choose the HTTP port of an existing Dockerfile, and say if that choice is in doubt."""

from __future__ import annotations

from reconciler.importers.known_ports import DATASTORE_PORTS, DEBUGGER_PORTS, NON_HTTP_PORTS

_OTHER_PROTOCOL_PORTS = NON_HTTP_PORTS | DATASTORE_PORTS | DEBUGGER_PORTS | {443, 8443}
_FASTCGI_PORT = "9000"


def choose_port(exposed: list[str], variable: str, *, is_php_fpm: bool) -> tuple[int, str]:
    """Return the port for the route, or 0 if none is named, and a TODO or "".

    `exposed` holds the arguments of EXPOSE, and `variable` is the value of PORT in the image.
    """
    names = [name.lower().removesuffix("/tcp") for name in exposed]
    ports = [name for name in dict.fromkeys(names) if _parse_port(name)]
    if not ports and _parse_port(variable):
        ports = [variable]
    if not ports and is_php_fpm:
        ports = [_FASTCGI_PORT]
    if not ports:
        return 0, ""
    http_ports = [
        name
        for name in ports
        if name.isdecimal()
        and int(name) not in _OTHER_PROTOCOL_PORTS
        and not (is_php_fpm and name == _FASTCGI_PORT)
    ]
    if not http_ports:
        port = _parse_port(ports[0])
        if is_php_fpm:
            return port, (
                f"port {port} is php-fpm's, which speaks FastCGI and not HTTP. Add a web server to "
                "the image, and set `port` to that server's."
            )
        return port, (
            f"port {ports[0]} is usually not plain HTTP, which a route needs. Set `port` to the "
            "app's HTTP port, or replace the route with a `listen` block."
        )
    chosen = variable if variable in http_ports else http_ports[0]
    if len(ports) == 1:
        return int(chosen), ""
    return int(chosen), (
        f"the image exposes the ports {', '.join(ports)}, and only {chosen} got a route. Check "
        "that it is the one for plain HTTP."
    )


def _parse_port(name: str) -> int:
    """Return the first port of an argument such as `53/udp` or `8000-8010`, or 0."""
    digits = name.partition("/")[0].partition("-")[0]
    return int(digits) if digits.isdecimal() and len(digits) < 6 and int(digits) < 65536 else 0
