"""The public Python names of 0.6.0 can still be imported, under their released names."""

import importlib
import inspect
import json
from pathlib import Path

import pytest

RELEASED_NAMES = json.loads(Path(__file__).with_name("public_python_names.json").read_text())


@pytest.mark.parametrize("module_name", RELEASED_NAMES)
def test_released_names_still_exist(module_name):
    module = importlib.import_module(module_name)
    missing = []
    for name in RELEASED_NAMES[module_name]:
        owner = module
        for part in name.split("."):
            owner = inspect.getattr_static(owner, part, None)
        if owner is None:
            missing.append(name)
    assert missing == []
