"""The public Python names of every release can still be imported, under their released names."""

import importlib
import json
from pathlib import Path

import pytest

RELEASED_NAMES = json.loads(Path(__file__).with_name("public_python_names.json").read_text())


@pytest.mark.parametrize("module_name", RELEASED_NAMES)
def test_released_names_still_exist(module_name):
    module = importlib.import_module(module_name)
    missing = []
    for name in RELEASED_NAMES[module_name]:
        top, _, member = name.partition(".")
        if not hasattr(module, top) or (member and member not in dir(getattr(module, top))):
            missing.append(name)
    assert missing == []
