"""Take the manual's screenshots from an in-process cluster: `make screenshots`."""

from __future__ import annotations

import asyncio
from pathlib import Path

from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from tests.api.admission_cluster import running_admission_cluster
from tests.api.cluster import ApiTestCluster
from tests.ui.browser import launch_browser
from tests.ui.sample_cluster import SampleCluster
from tests.ui.sample_pipeline import SamplePipeline

DOCS_DIR = Path(__file__).parents[2] / "docs/img"


async def take_pipeline_screenshot(pool: ParserPool) -> None:
    async with running_admission_cluster(pool) as admission:
        node, sample = admission.cluster.nodes[0], SamplePipeline(admission)
        await sample.populate()
        await sample.roll_back()
        admission.cluster.clock.advance(240)
        login_path = (await admission.api.post("/v1/session")).json()["path"]

        def take_screenshot() -> None:
            with launch_browser() as page:
                page.set_viewport(1280, 400)
                page.navigate(node.url + login_path)
                page.navigate(f"{node.url}/sources/website")
                page.evaluate(
                    "document.querySelectorAll('.part, .part ~ *').forEach(e => e.remove())"
                )
                page.evaluate(
                    "stream.close(); document.querySelector('.pipeline .fold').open = true"
                )
                page.save_screenshot(DOCS_DIR / "pipeline.png")

        await asyncio.to_thread(take_screenshot)


async def take_failed_deploy_screenshots(cluster: ApiTestCluster) -> None:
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


async def main() -> None:
    pool = ParserPool()
    await take_pipeline_screenshot(pool)
    # The service's page plans a rollback, which needs the real admission.
    async with running_admission_cluster(pool) as admission:
        await take_failed_deploy_screenshots(admission.cluster)
    await pool.close()


if __name__ == "__main__":
    asyncio.run(main())
