from __future__ import annotations

from collections.abc import AsyncIterator

import pytest_asyncio

from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.git.reader.reader_fork_server import GitForkServer
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.api.admission_cluster import AdmissionCluster
from tests.git.admitting_leader import AdmittingLeader, service_block
from tests.git.git_fixtures import GitWorkTree

BLOG = service_block("blog", extra='volume "posts" {\n path = "/posts"\n size = "1M"\n}')


@pytest_asyncio.fixture(loop_scope="module")
async def node(
    admission_cluster: AdmissionCluster,
    parser_pool: ParserPool,
    fork_server: GitForkServer,
) -> AsyncIterator[AdmittingLeader]:
    async with RepositoryPoller(fork_server=fork_server) as poller:
        yield AdmittingLeader(admission_cluster, parser_pool, poller)


async def add_shop_and_sites(
    node: AdmittingLeader, repository: GitWorkTree, blog: str = BLOG, **sites: object
) -> object:
    """Deploy `shop` and `blog` from one source and `wiki` from another. Return blog's identity."""
    repository.commit(
        {
            "shop/shop.mill": service_block("shop"),
            "shop/blog.mill": blog,
            "sites/wiki.mill": service_block("wiki"),
        }
    )
    await node.add_source("shop", repository.url, privileged=True)
    await node.add_source("sites", repository.url, **sites)
    return node.identity_of("blog")


def move_blog(repository: GitWorkTree, text: str = BLOG) -> str:
    return repository.commit({"shop/blog.mill": None, "sites/blog.mill": text})
