"""What `mill new` writes for apps that run a model, and for Streamlit and Gradio."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reconciler.language.read import read_manifest
from reconciler.language.spec import ServiceSpec
from tests.importers.helpers import env_as_text, generate

FASTAPI = "from fastapi import FastAPI\napp = FastAPI()\n"
GRADIO = "import gradio as gr\ngr.Interface(str, 'text', 'text').launch()\n"
BASE = "FROM python:3.12\n"
STREAMLIT = f"{BASE}CMD exec streamlit run app.py"


def generate_service(directory: Path, files: dict[str, str]) -> ServiceSpec:
    generate(directory, {"requirements.txt": ""} | files)
    text = re.sub(r"build \{[^}]*\}", 'image = "a"', (directory / "app.mill").read_text())
    return read_manifest({"app.mill": text.encode()}).require_valid().services[0]


@pytest.mark.parametrize(
    ("library", "check", "expected"),
    [
        ("openai", "", ("tcp", 2, 0)),
        ("onnxruntime-gpu", "", ("http", 60, 4)),
        ("sentence_transformers>=3", "", ("http", 60, 4)),
        ("torch", "CMD true", ("command", 60, 4)),
        ("torch", "--interval=30s --retries=5 CMD true", ("command", 60, 8)),
        ("torch", "--interval=1h CMD true", ("command", 60, 10)),
        ("torch", "--timeout=20s CMD true", ("command", 20, 2)),
    ],
)
def test_inference_gets_slow_probes_and_a_watch_that_outlasts_them(
    tmp_path: Path, library: str, check: str, expected: tuple[str, int, int]
) -> None:
    files = {"main.py": FASTAPI, "requirements.txt": f"fastapi\n{library}\n"}
    if check:
        files["Dockerfile"] = f"{BASE}HEALTHCHECK {check}\nCMD exec uvicorn main:app\n"
    spec = generate_service(tmp_path, files)
    assert (spec.health.kind, spec.health.timeout_ms / 1000, spec.watch_ms / 60_000) == expected


@pytest.mark.parametrize(
    ("files", "port", "settings"),
    [
        ({"app.py": GRADIO}, 8000, "NAME=0.0.0.0 PORT=8000"),
        ({"demo.py": GRADIO}, 8000, "NAME=0.0.0.0 PORT=8000"),
        ({"app.py": GRADIO.replace("()", "(server_port=7000)")}, 7000, "NAME=0.0.0.0"),
        ({"app.py": GRADIO, "Dockerfile": f"{BASE}EXPOSE 7860"}, 7860, "NAME=0.0.0.0 PORT=7860"),
        (
            {"app.py": GRADIO, "Dockerfile": f"{BASE}ENV GRADIO_SERVER_PORT=7001"},
            7001,
            "NAME=0.0.0.0 PORT=7001",
        ),
        ({"app.py": f"{FASTAPI}gr.mount_gradio_app(app, demo, '/ui')"}, 8000, ""),
        ({"app.py": "import streamlit"}, 8000, ""),
        ({"Procfile": "web: streamlit run app.py"}, 8000, "ADDRESS=0.0.0.0 PORT=8000"),
        ({"Dockerfile": f"{STREAMLIT} --server.port=8502"}, 8502, "ADDRESS=0.0.0.0"),
        (
            {"Dockerfile": STREAMLIT, ".streamlit/config.toml": "[server]\nport = 8503"},
            8503,
            "ADDRESS=0.0.0.0 PORT=8503",
        ),
    ],
)
def test_streamlit_and_gradio_get_their_address_port_and_a_sticky_route(
    tmp_path: Path, files: dict[str, str], port: int, settings: str
) -> None:
    spec = generate_service(tmp_path, files)
    text = " ".join(f"{name}={value}" for name, value in env_as_text(spec).items())
    text += "\n" + (tmp_path / "Dockerfile").read_text()
    assert re.findall(r"_SERVER_(\S+)", text) == settings.split()
    assert (spec.port, spec.routes[0].sticky) == (port, True)
    assert "main.py" not in text


def test_gradio_demo_beside_another_server_changes_nothing(tmp_path: Path) -> None:
    plain = generate_service(tmp_path / "a/shop", {"main.py": FASTAPI})
    assert generate_service(tmp_path / "b/shop", {"main.py": FASTAPI, "demo.py": GRADIO}) == plain
