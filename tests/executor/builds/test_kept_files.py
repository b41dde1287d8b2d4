"""The listings of kept files stay within their limit."""

import os

from reconciler.executor.builds.kept_files import MAX_LISTINGS_BYTES, KeptFile, KeptFileListings


def test_oldest_listing_is_deleted_beyond_the_limit(tmp_path):
    listings = KeptFileListings(tmp_path)
    large = KeptFile(bytes(MAX_LISTINGS_BYTES // 2), 0o644, "", 0, 0)
    for service in ("old", "new"):
        for path in tmp_path.iterdir():
            os.utime(path, (0, 0))
        with listings.borrow("shop", service) as copy:
            copy.files = {b"fingerprint": large}
    assert [len(listings.read("shop", service).files) for service in ("old", "new")] == [0, 1]
