"""Take the manual's screenshots from an in-process cluster: `make screenshots`."""

from __future__ import annotations

import asyncio
from pathlib import Path

from reconciler.versioned_structs import FORMAT
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import launch_browser
from tests.ui.sample_cluster import SampleCluster

DOCS_DIR = Path(__file__).parents[2] / "docs/img"


async def main() -> None:
    cluster = ApiTestCluster(format=FORMAT)
    await cluster.start(1)
    sample = SampleCluster(cluster)
    await sample.populate()
    deploy = await sample.deploy(
        ("search", "site"),
        "website",
        "Search 1.0: finds words with typing errors",
        finish=False,
        site="2.16.0",
        search="1.0.0",
    )
    await sample.fail_deploy(deploy, "search")
    cluster.clock.advance(40)
    sample.report_metrics()
    login_path = (await cluster.client().post("/v1/session")).json()["path"]
    base = cluster.nodes[0].url

    def take_screenshots() -> None:
        with launch_browser() as page:
            page.set_viewport(1180, 860)
            page.navigate(base + login_path)
            page.navigate(f"{base}/deploys/{deploy}")
            page.save_screenshot(DOCS_DIR / "deploy.png")
            page.navigate(f"{base}/services/site")
            page.save_screenshot(DOCS_DIR / "service.png")

    await asyncio.to_thread(take_screenshots)
    await cluster.stop()


if __name__ == "__main__":
    asyncio.run(main())
