"""Give an app that runs a model the time to respond: one request may block its whole server."""

from __future__ import annotations

import re
from collections.abc import Iterable

from reconciler.importers.manifest_writer import ManifestOutputBlock
from reconciler.language.shared_limits_and_parsers import parse_duration_ms
from reconciler.language.spec import HealthCheckSpec

_LIBRARY_RE = re.compile(
    r"(onnxruntime|tensorflow|openvino|paddlepaddle|fastembed)(-\w+)?|torch(vision|audio)?|jax"
    r"|keras|(sentence-|c|@xenova/|@huggingface/)?transformers|diffusers|vllm|ctranslate2|gpt4all"
    r"|llama-cpp-python|node-llama-cpp|(openai|faster)-whisper|ultralytics|spacy|easyocr|fastai"
    r"|tflite-runtime|scikit-learn|xgboost|lightgbm|catboost|@tensorflow/tfjs-node(-gpu)?"
)
MAX_WATCH_MINUTES = 10
"""A watch delays the next release. If probes are rarer, the watch's final probe finds a hang."""


def has_inference_library(dependencies: Iterable[str]) -> bool:
    return any(map(_LIBRARY_RE.fullmatch, dependencies))


def allow_slow_probes(health: ManifestOutputBlock) -> None:
    health.attributes["timeout"] = "1m"
    health.add_comment(
        "A probe may wait behind a request that runs the model. Keep any `watch` longer\n"
        "than three such probes, so that it catches a release that hangs.",
        "timeout",
    )


def add_longer_watch(service: ManifestOutputBlock, health: ManifestOutputBlock) -> None:
    """Set `watch` if the default minute is too short to notice a release that hangs."""
    if (minutes := _compute_watch_minutes(health)) > 1:
        service.attributes["watch"] = f"{minutes}m"
        comment = f"Roll back if a new version fails within its first {minutes} minutes."
        service.add_comment(comment, "watch")


def _compute_watch_minutes(health: ManifestOutputBlock) -> int:
    """Return a period that outlasts the probes that make a hanging replica unhealthy."""
    defaults = HealthCheckSpec(kind="http")
    values = {name: str(value) for name, value in health.attributes.items()}
    interval_ms = parse_duration_ms(values.get("interval", "")) or defaults.interval_ms
    timeout_ms = parse_duration_ms(values.get("timeout", "")) or defaults.timeout_ms
    probes = int(values.get("unhealthy", defaults.unhealthy))
    return min(probes * (interval_ms + timeout_ms) // 60_000 + 1, MAX_WATCH_MINUTES)
