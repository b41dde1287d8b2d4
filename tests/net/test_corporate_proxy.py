"""Registries and git repositories are reachable behind a corporate proxy and CA."""

from pathlib import Path
from urllib.parse import urlsplit

import pytest

from reconciler.git.reader.reader_messages import BranchUnchanged, RepositoryUnreachable
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.repository_url import parse_location
from reconciler.oci.registry import resolve_image_digest
from reconciler.oci.registry_session import ImagePullError
from tests.git.git_fixtures import GitServer, GitWorkTree
from tests.images.build import server_image
from tests.images.fake_registry import serve_fake_registry
from tests.net.corporate_proxy import run_corporate_proxy, use_corporate_proxy


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["https_proxy", "HTTPS_PROXY", "ALL_PROXY"])
async def test_registry_and_forge_are_reached_through_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    repository = GitWorkTree(tmp_path / "app")
    sha = repository.commit({"web.mill": ""})
    web_image = server_image("v1")
    forge = GitServer(tmp_path)
    try:
        with serve_fake_registry() as registry:
            registry.add_image("v1", web_image)
            ports = {
                "registry.example": urlsplit(registry.url).port or 0,
                "forge.example": urlsplit(forge.url(repository)).port or 0,
            }
            async with (
                run_corporate_proxy(tmp_path, ports) as network,
                RepositoryPoller() as poller,
            ):
                use_corporate_proxy(monkeypatch, tmp_path, network.url, variable)
                assert (
                    await resolve_image_digest("registry.example/web:v1", None) == web_image.digest
                )
                source = parse_location("https://forge.example/app")
                assert await poller.poll(source, "main", "/", sha) == BranchUnchanged(sha)
                assert set(network.requested_hosts) == set(ports)
    finally:
        forge.close()


@pytest.mark.slow
async def test_untrusted_certificate_error_explains_the_fix(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        run_corporate_proxy(tmp_path, {"registry.example": 1}) as network,
        RepositoryPoller() as poller,
    ):
        use_corporate_proxy(monkeypatch, tmp_path, network.url, "https_proxy")
        monkeypatch.delenv("SSL_CERT_FILE")
        with pytest.raises(ImagePullError, match="update-ca-certificates"):
            await resolve_image_digest("registry.example/web:v1", None)
        result = await poller.poll(parse_location("https://registry.example/app"), "main", "/", "")
        assert isinstance(result, RepositoryUnreachable)
        assert "no TLS certificate that this machine trusts" in result.reason
