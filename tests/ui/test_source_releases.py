"""The page of one source: its releases, and the form that rolls the whole source back."""

from __future__ import annotations

import pytest

from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)
from tests.ui.conftest import XSS_PAYLOAD, sign_in
from tests.ui.gated_source import sign_in_as
from tests.ui.sample_cluster import SampleCluster


@pytest.mark.slow
@MODULE_EVENT_LOOP
async def test_page_lists_releases_and_offers_rollback_to_those_who_may_deploy(
    admission_cluster: AdmissionCluster,  # noqa: F811
) -> None:
    cluster = admission_cluster.cluster
    sample = SampleCluster(cluster, XSS_PAYLOAD)
    await sample.populate()
    good = await sample.deploy(("site",), "website", "Good", site="3")
    live = await sample.deploy(("site",), "website", "Bad", site="4")
    form = f'action="/sources/website/rollback/{good}/{live}"'
    admin, reader = await sign_in(cluster), await sign_in_as(cluster, "read")
    for path in ("/sources", "/sources/website"):
        page = (await admin.get(path)).text
        assert form in page, path
        assert f"mill git rollback website --to {good}" in page
        assert XSS_PAYLOAD not in page
    page = (await reader.get("/sources/website")).text
    assert f"Deploy {good}." in page
    assert form not in page
    assert (await admin.get("/sources/missing")).status_code == 404
