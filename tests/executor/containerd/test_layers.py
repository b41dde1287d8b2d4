"""Reading the files of a container that is not running, merged as overlayfs would."""

import json
import os
from pathlib import Path

import pytest

from reconciler.errors import Unprocessable
from reconciler.executor.containerd.client import ContainerRuntimeError
from reconciler.executor.containerd.generated.containers_pb2 import Container
from reconciler.executor.containerd.generated.types_pb2 import Mount
from reconciler.executor.containerd.oci_runtime_spec import BindMount, ContainerUser
from reconciler.executor.containerd.rootfs import (
    SnapshotLayers,
    check_volume_dirs_not_replaced,
    is_mount_source_replaced,
    prepare_anonymous_volumes,
    resolve_user,
)
from tests.support.requirements import require_privileges


@pytest.fixture
def layers(tmp_path: Path) -> SnapshotLayers:
    """Return three layers: an empty top layer, a layer that changes passwd, and the base."""
    for name in ("upper", "middle", "base"):
        (tmp_path / name / "etc").mkdir(parents=True)
    (tmp_path / "upper/etc").rmdir()
    (tmp_path / "base/etc/passwd").write_text("old:x:9:9::/:\n")
    (tmp_path / "base/etc/group").write_text("wheel:x:10:root,app\nbad\napp:x:1000:\n")
    (tmp_path / "middle/etc/passwd").write_text(
        "bad line\nroot:x:0:0\napp:x:1000:1001::/:/bin/sh\n"
    )
    lower = f"lowerdir={tmp_path / 'middle'}:{tmp_path / 'base'}"
    options = ["index=off", f"workdir={tmp_path}/work", f"upperdir={tmp_path / 'upper'}", lower]
    return SnapshotLayers([Mount(type="overlay", source="overlay", options=options)])


@pytest.mark.parametrize(
    ("text", "user"),
    [
        ("", ContainerUser(0, 0, (0, 10))),
        ("root", ContainerUser(0, 0, (0, 10))),
        ("0", ContainerUser(0, 0, (0, 10))),
        ("0:0", ContainerUser(0, 0, (0,))),
        ("1234:5678", ContainerUser(1234, 5678, (5678,))),
        ("1234", ContainerUser(1234, 0, (0,))),
        ("1000", ContainerUser(1000, 1001, (10, 1001))),
        ("app", ContainerUser(1000, 1001, (10, 1001))),
        ("app:", ContainerUser(1000, 1001, (10, 1001))),
        ("app:wheel", ContainerUser(1000, 10, (10,))),
        ("app:77", ContainerUser(1000, 77, (77,))),
        ("55:app", ContainerUser(55, 1000, (1000,))),
        (":app", ContainerUser(0, 1000, (1000,))),
    ],
)
def test_user_is_resolved_with_the_images_passwd_and_group(
    layers: SnapshotLayers, text: str, user: ContainerUser
) -> None:
    assert resolve_user(text, layers) == user


def test_image_without_passwd_runs_as_root() -> None:
    assert (
        resolve_user("", SnapshotLayers([]))
        == resolve_user("root", SnapshotLayers([]))
        == ContainerUser(0, 0, (0,))
    )


@pytest.mark.parametrize("text", ["old", "nobody", "app:none", "99999999999", "-1", "1000:-1", "²"])
def test_unknown_or_invalid_user_is_rejected(layers: SnapshotLayers, text: str) -> None:
    with pytest.raises(Unprocessable, match=r"the image has no|exceeds the maximum"):
        resolve_user(text, layers)


@pytest.mark.parametrize("target", ["/nix/store/etc-passwd", "../nix/store/etc-passwd"])
def test_passwd_behind_a_symlink_in_the_image_is_read(
    layers: SnapshotLayers, tmp_path: Path, target: str
) -> None:
    """Images built by Nix have only symlinks in /etc."""
    (tmp_path / "base/nix/store").mkdir(parents=True)
    (tmp_path / "base/nix/store/etc-passwd").write_text("nix:x:30:31::/:\n")
    (tmp_path / "middle/etc/passwd").unlink()
    (tmp_path / "middle/etc/passwd").symlink_to(target)
    assert resolve_user("nix", layers) == ContainerUser(30, 31, (31,))


def test_symlinks_cannot_escape_the_image(layers: SnapshotLayers, tmp_path: Path) -> None:
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "passwd").write_text("stolen:x:1:1::/:\n")
    middle = tmp_path / "middle/etc"
    for target in (str(outside / "passwd"), "../" * 20 + str(outside / "passwd")):
        (middle / "passwd").unlink()
        (middle / "passwd").symlink_to(target)
        with pytest.raises(Unprocessable):
            resolve_user("stolen", layers)
    (middle / "passwd").unlink()
    middle.rmdir()
    middle.symlink_to(outside)
    with pytest.raises(Unprocessable):
        resolve_user("stolen", layers)
    middle.unlink()
    middle.symlink_to("etc")
    assert layers.find_file_entry("/etc/passwd") is None


def test_whiteout_and_opaque_directory_hide_lower_files(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    require_privileges()
    (tmp_path / "middle/etc/passwd").unlink()
    os.mknod(tmp_path / "middle/etc/passwd", 0o020000, os.makedev(0, 0))
    assert layers.read_text("/etc/passwd", 99) == ""
    os.setxattr(tmp_path / "middle/etc", "trusted.overlay.opaque", b"y")
    assert layers.read_text("/etc/group", 99) == ""


def test_anonymous_volume_directory_is_created_if_the_image_lacks_it(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    (tmp_path / "base/srv").mkdir(mode=0o750)
    (tmp_path / "base/var").mkdir()
    (tmp_path / "base/var/lib").symlink_to("/srv")
    previous_umask = os.umask(0o077)  # as a systemd unit may set for the agent
    try:
        binds = prepare_anonymous_volumes(["/var/lib/db/", "/etc", "new/one"], [], layers)
    finally:
        os.umask(previous_umask)
    assert binds == (
        BindMount("rootfs/etc", "/etc", read_only=False),
        BindMount("rootfs/new/one", "/new/one", read_only=False),
        BindMount("rootfs/srv/db", "/var/lib/db", read_only=False),
    )
    assert (tmp_path / "upper/srv/db").stat().st_mode & 0o777 == 0o755
    assert (tmp_path / "upper/srv").stat().st_mode & 0o777 == 0o750
    assert not (tmp_path / "upper/etc").exists()


def test_manifest_mount_takes_precedence_over_an_image_volume(layers: SnapshotLayers) -> None:
    volumes = ["/var/lib/postgresql/data", "/proc/x", "/", "", "/etc/passwd", "/cache"]
    binds = prepare_anonymous_volumes(volumes, ["/var/lib/postgresql"], layers)
    assert [bind.target for bind in binds] == ["/cache"]


def test_volume_directory_replaced_by_a_symlink_is_detected(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    (bind,) = prepare_anonymous_volumes(["/data/app"], [], layers)
    assert not is_mount_source_replaced(bind.source, layers)
    (tmp_path / "upper/data").rename(tmp_path / "upper/moved")
    (tmp_path / "upper/data").symlink_to("/etc")
    assert is_mount_source_replaced(bind.source, layers)


def test_replaced_volume_directory_is_not_mounted_again(tmp_path: Path) -> None:
    rootfs = [Mount(type="bind", source=str(tmp_path))]
    (bind,) = prepare_anonymous_volumes(["/data"], [], SnapshotLayers(rootfs))
    spec = {"mounts": [{"destination": bind.target, "source": bind.source}]}
    record = Container(id="web", spec={"value": json.dumps(spec).encode()})
    check_volume_dirs_not_replaced(record, rootfs)
    (tmp_path / "data").rename(tmp_path / "moved")
    (tmp_path / "data").symlink_to("moved")
    with pytest.raises(ContainerRuntimeError, match="volume /data was replaced"):
        check_volume_dirs_not_replaced(record, rootfs)
