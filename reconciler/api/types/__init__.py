"""The JSON types of API requests and responses. Their names and fields are public."""

from collections.abc import Callable
from importlib import import_module


def forward_moved_names(old: str, new: str, names: tuple[str, ...]) -> Callable[[str], object]:
    """Return a `__getattr__` for module `old` that finds `names` in this package's module `new`.

    Scripts may import them from `old`, and `new` is too slow to import for every command.
    """

    def get_attribute(name: str) -> object:
        if name not in names:
            raise AttributeError(f"module {old!r} has no attribute {name!r}")
        return getattr(import_module(f"{__name__}.{new}"), name)

    return get_attribute
