"""The descriptor with which a subclass of `Client` can add an untyped method.

It is a released public name. mill's own methods use the declarations in `reconciler.api.calls`.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Generic, Protocol, TypeVar

import msgspec

from reconciler.api.client.connection import JsonApiConnection, build_api_path

A = TypeVar("A", bound=msgspec.Struct)


class _ConnectedClient(Protocol):
    _api: JsonApiConnection


class EndpointMethod(Generic[A]):
    """A descriptor that exposes an API endpoint as a method of `Client`.

    String arguments fill in the path, a struct is the body, and keyword arguments are the query.
    With `idempotent`, the request has an idempotency key and is retried across a failover.
    """

    def __init__(
        self, method: str, path: str, response_type: type[A], *, idempotent: bool = False
    ) -> None:
        self._method = method
        self._path = path
        self._response_type = response_type
        self._idempotent = idempotent

    def __get__(self, client: _ConnectedClient, _owner: type) -> Callable[..., Awaitable[A]]:
        return partial(self._call, client._api)

    async def _call(
        self, api: JsonApiConnection, *args: str | msgspec.Struct, **query: object
    ) -> A:
        names = iter([item for item in args if isinstance(item, str)])
        body = next((item for item in args if isinstance(item, msgspec.Struct)), None)
        path = build_api_path(
            *(next(names) if item == "{}" else item for item in self._path.split("/"))
        )
        assert not [*names], "pass query parameters as keyword arguments"
        values = {
            name.rstrip("_"): value
            for name, value in query.items()
            if value is not False and value not in ("", None)
        }
        params = [
            (name, "ok" if name == "stale" else "true" if value is True else str(value))
            for name, value in values.items()
        ]
        return await (api.send_idempotent if self._idempotent else api.send)(
            self._method, path, self._response_type, body, params
        )
