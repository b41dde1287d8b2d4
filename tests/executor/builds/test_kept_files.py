"""The listings of kept files stay within their limit."""

import io
import os

import pytest

from reconciler.executor.builds.kept_files import (
    MAX_LISTINGS_BYTES,
    KeptCopy,
    KeptFile,
    KeptFileListings,
)
from reconciler.executor.builds.received_context import FileNotKeptError, ReceivedContext
from reconciler.language.spec import ImageBuildSpec
from reconciler.oci.build_context import (
    FILE_MODE,
    MAX_CONTEXT_BYTES,
    BuildContextEntry,
    compute_context_hash,
)
from reconciler.oci.build_context_archive import compute_fingerprint, pack_build_context


@pytest.mark.slow
def test_oldest_listing_is_deleted_beyond_the_limit(tmp_path):
    listings = KeptFileListings(tmp_path)
    large = KeptFile(bytes(MAX_LISTINGS_BYTES // 2), 0o644, "", 0, 0)
    for service in ("old", "new"):
        for path in tmp_path.iterdir():
            os.utime(path, (0, 0))
        with listings.borrow("shop", service) as copy:
            copy.files = {b"fingerprint": large}
    assert [len(listings.read("shop", service).files) for service in ("old", "new")] == [0, 1]


def test_kept_file_is_reused_only_if_the_context_has_its_hash_and_fits_the_limit() -> None:
    entry = BuildContextEntry("app.py", FILE_MODE, "a" * 40)
    fingerprint = compute_fingerprint(entry)
    archive = b"".join(pack_build_context([], pytest.fail, [], fingerprint))
    build = ImageBuildSpec(content=compute_context_hash([entry]))

    def receive(blob: str, size: int) -> ReceivedContext:
        copy = KeptCopy(files={fingerprint: KeptFile(b"app.py", FILE_MODE, blob, size, 0)})
        return ReceivedContext(io.BytesIO(archive), io.BytesIO(), build, copy, is_partial=True)

    assert list(receive(entry.blob, 1).files) == ["app.py"]
    for blob, size in (("b" * 40, 1), (entry.blob, MAX_CONTEXT_BYTES + 1)):
        with pytest.raises(FileNotKeptError, match="cannot be reused"):
            receive(blob, size)
