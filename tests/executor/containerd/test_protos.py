"""Our protobuf definitions match containerd's, and the generated code is up to date."""

import hashlib
import importlib
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto, FileDescriptorSet
from grpc_tools import protoc

from reconciler.executor.containerd import generated, grpc_methods
from reconciler.executor.containerd.grpc_methods import ContainerdMethod
from tests.images.compile import IMAGE_CACHE_DIR

ROOT = Path(__file__).parents[3]
GENERATED = Path(generated.__file__).parent
GO_SOURCE_DIR = Path("usr/share/gocode/src")
DEBIAN_PACKAGES = ("golang-github-containerd-containerd-dev",)
UPSTREAM_PROTO_GLOBS = (
    "containerd/api/types/*.proto",
    "containerd/api/types/task/task.proto",
    "containerd/api/events/task.proto",
    "containerd/api/services/[!it]*/v1/*.proto",
    "containerd/api/services/images/v1/*.proto",
    "containerd/api/services/tasks/v1/*.proto",
    "containerd/runtime/v2/runc/options/oci.proto",
)


def load_our_descriptors() -> list[FileDescriptorProto]:
    files = []
    for path in sorted(GENERATED.glob("*_pb2.py")):
        module = importlib.import_module(f"{generated.__name__}.{path.stem}")
        files.append(FileDescriptorProto.FromString(module.DESCRIPTOR.serialized_pb))
    return files


@pytest.fixture(scope="module")
def upstream_descriptors() -> list[FileDescriptorProto]:
    """Return containerd's own descriptors. Like the test images, they are cached below `.venv`."""
    cache_file = (
        IMAGE_CACHE_DIR / f"protos-{hashlib.sha256(Path(__file__).read_bytes()).hexdigest()[:16]}"
    )
    if not cache_file.exists():
        IMAGE_CACHE_DIR.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=IMAGE_CACHE_DIR) as work_dir:
            compile_upstream_protos(Path(work_dir)).replace(cache_file)
    return list(FileDescriptorSet.FromString(cache_file.read_bytes()).file)


def compile_upstream_protos(work_dir: Path) -> Path:
    """Compile UPSTREAM_PROTO_GLOBS from Debian's packages, and return the path of the descriptor
    set.
    """
    command = ["apt-get", "download", "-q", *DEBIAN_PACKAGES]
    result = subprocess.run(command, cwd=work_dir, capture_output=True, timeout=120, check=False)
    if result.returncode:
        pytest.skip(f"apt has no {', '.join(DEBIAN_PACKAGES)}: {result.stderr.decode()[-200:]}")
    for deb in work_dir.glob("*.deb"):
        subprocess.run(["dpkg-deb", "-x", deb, work_dir / "x"], check=True)
    clean, source = work_dir / "clean", work_dir / "x" / GO_SOURCE_DIR
    names = []
    for pattern in UPSTREAM_PROTO_GLOBS:
        proto_paths = sorted((source / "github.com/containerd").glob(pattern))
        assert proto_paths, f"no {pattern} in Debian's packages"
        for path in proto_paths:
            name = path.relative_to(source)
            (clean / name).parent.mkdir(parents=True, exist_ok=True)
            (clean / name).write_text(strip_go_options(path.read_text()))
            names.append(str(name))
    google = Path(protoc.__file__).parent / "_proto"
    out = work_dir / "set"
    include_args = [f"-I{clean}", f"-I{google}"]
    assert protoc.main(["protoc", *include_args, f"--descriptor_set_out={out}", *names]) == 0
    return out


def strip_go_options(text: str) -> str:
    """Remove the Go-specific options and imports, which do not affect the wire format."""
    text = re.sub(r'^\s*import\s+(weak\s+)?"(gogoproto|.*plugin)/.*$', "", text, flags=re.MULTILINE)
    text = re.sub(r"^\s*option\s*\(.*$", "", text, flags=re.MULTILINE)
    return re.sub(r"\s*\[[^\]]*gogoproto[^\]]*\]", "", text)


def describe_messages(files: list[FileDescriptorProto]) -> dict[str, dict[int, tuple[object, ...]]]:
    """Return each message's fields, as number → (name, type, label, type name)."""
    return {
        name: {f.number: (f.name, f.type, f.label, f.type_name) for f in message.field}
        for file in files
        for name, message in _walk_messages(f".{file.package}", list(file.message_type))
    }


def describe_enums(files: list[FileDescriptorProto]) -> dict[str, dict[str, int]]:
    return {
        f"{file.package}.{enum.name}": {value.name: value.number for value in enum.value}
        for file in files
        for enum in file.enum_type
    }


def describe_methods(files: list[FileDescriptorProto]) -> dict[str, tuple[str, str, bool, bool]]:
    return {
        f"/{file.package}.{service.name}/{m.name}": (
            m.input_type,
            m.output_type,
            m.client_streaming,
            m.server_streaming,
        )
        for file in files
        for service in file.service
        for m in service.method
    }


def _walk_messages(
    prefix: str, messages: list[DescriptorProto]
) -> Iterator[tuple[str, DescriptorProto]]:
    for message in messages:
        name = f"{prefix}.{message.name}"
        yield name, message
        yield from _walk_messages(name, list(message.nested_type))


def test_generated_code_is_up_to_date(tmp_path: Path) -> None:
    script = ROOT / "protos" / "generate.py"
    subprocess.run([sys.executable, script, tmp_path], check=True, timeout=120)
    out = tmp_path / GENERATED.relative_to(ROOT)
    regenerated = {path.name: path.read_text() for path in out.iterdir() if path.is_file()}
    checked_in = {path.name: path.read_text() for path in GENERATED.iterdir() if path.is_file()}
    assert regenerated == checked_in


@pytest.mark.slow
def test_every_message_field_matches_upstream(
    upstream_descriptors: list[FileDescriptorProto],
) -> None:
    upstream = describe_messages(upstream_descriptors)
    mismatches = {
        f"{name} field {number}": (field, upstream.get(name, {}).get(number))
        for name, fields in describe_messages(load_our_descriptors()).items()
        for number, field in fields.items()
        if upstream.get(name, {}).get(number) != field
    }
    assert mismatches == {}


@pytest.mark.slow
def test_every_enum_matches_upstream(upstream_descriptors: list[FileDescriptorProto]) -> None:
    upstream = describe_enums(upstream_descriptors)
    assert {
        name: upstream.get(name) for name in describe_enums(load_our_descriptors())
    } == describe_enums(load_our_descriptors())


@pytest.mark.slow
def test_every_service_method_matches_upstream(
    upstream_descriptors: list[FileDescriptorProto],
) -> None:
    upstream = describe_methods(upstream_descriptors)
    assert {
        path: upstream.get(path) for path in describe_methods(load_our_descriptors())
    } == describe_methods(load_our_descriptors())


def test_rpc_method_table_matches_the_protos() -> None:
    table = {
        method.path: (
            f".{method.request_type.DESCRIPTOR.full_name}",
            f".{method.response_type.DESCRIPTOR.full_name}",
        )
        for method in vars(grpc_methods).values()
        if isinstance(method, ContainerdMethod)
    }
    assert table == {
        path: call[:2] for path, call in describe_methods(load_our_descriptors()).items()
    }


def test_generated_modules_load_alongside_other_libraries_protos() -> None:
    """protobuf has one descriptor pool per process, and rejects duplicate file or type names."""
    modules = [f"{generated.__name__}.{path.stem}" for path in sorted(GENERATED.glob("*_pb2.py"))]
    others = ["envoy.service.discovery.v3.ads_pb2", "google.rpc.status_pb2"]
    code = f"import importlib\nfor name in {others + modules}: importlib.import_module(name)"
    result = subprocess.run([sys.executable, "-c", code], check=False, timeout=120, cwd=ROOT)
    assert result.returncode == 0
