"""A test on a real cluster follows each recipe of the manual, unless it is exempted here."""

from __future__ import annotations

import pytest

from tests.docs.recipes import (
    find_followed_addresses,
    find_followed_sections,
    iter_recipes,
    list_actions,
)
from tests.docs.sections import read_sections

_SYSTEMD_SERVERS = "several servers on which systemd runs the agent"
_DEBIAN_SERVER = "a Debian server with systemd, whose packages the test may change"
NEEDS = {
    "guides/unattended-install.md#join-with-cloud-init": "a cloud provider's server",
    "reference/images.md#push-with-a-registry-client": "a Docker daemon",
    "reference/install.md#uninstall-mill": _DEBIAN_SERVER,
    "reference/machines.md#restore-a-machine-from-a-disk-snapshot": "a provider's disk snapshot",
    "reference/security.md#renew-a-nodes-certificate": "a server that was off for a year",
    "reference/web-ui.md#configure-your-provider": "a Google Workspace domain",
    "troubleshooting/disaster-recovery.md#every-agent-stops-at-one-log-entry": _SYSTEMD_SERVERS,
    "troubleshooting/disaster-recovery.md#recover-from-quorum-loss": _SYSTEMD_SERVERS,
}
"""The machine or service that the tests lack for each recipe. Addresses are below `docs/`."""
SAME_STEPS = {
    "guides/move-servers.md#join-and-leave": (
        "reference/machines.md#add-another-server",
        "reference/machines.md#make-the-cluster-highly-available",
        "reference/machines.md#remove-a-server",
    ),
    "reference/backups.md#if-the-volumes-machine-is-gone": (
        "troubleshooting/index.md#a-node-died",
    ),
    "reference/backups.md#restore-a-backup": (
        "reference/rollbacks.md#if-the-old-image-does-not-start",
    ),
    "reference/containers.md#run-a-container-as-a-non-root-user": (
        "reference/volumes.md#fix-the-permissions-of-a-volume",
    ),
    "reference/images.md#free-disk-space": (
        "reference/monitoring.md#get-warned-before-a-disk-or-memory-is-full",
    ),
    "reference/previews.md#deploy-a-preview-for-each-branch": (
        "reference/previews.md#protect-previews-with-a-password",
    ),
    "reference/security.md#give-a-teammate-access": (
        "reference/web-ui.md#manage-tokens-and-notifications",
    ),
    "reference/security.md#replace-a-lost-admin-token": (
        "reference/web-ui.md#log-in-for-the-first-time",
    ),
    "reference/volumes.md#bring-files-back": (
        "reference/volumes.md#recover-data-that-was-lost-in-a-deploy",
    ),
    "reference/volumes.md#delete-a-volume": (
        "reference/databases.md#if-a-databases-first-start-is-interrupted",
    ),
    "troubleshooting/disaster-recovery.md#restore-a-whole-cluster": (
        "reference/cluster-backups.md#rebuild-a-cluster",
    ),
    "troubleshooting/disaster-recovery.md#run-a-drill": (
        "reference/cluster-backups.md#test-a-rebuild-with-a-drill",
        "reference/dev.md#stop-or-delete-the-cluster",
    ),
}
"""Sections that a test follows, each with the recipes that repeat its steps."""
REPEATS = [(original, copy) for original, copies in SAME_STEPS.items() for copy in copies]
EXEMPTED = [f"docs/{address}" for address in (*NEEDS, *(copy for _, copy in REPEATS))]


@pytest.fixture(scope="module")
def followed() -> set[str]:
    return set(find_followed_sections())


@pytest.fixture(scope="module")
def recipes() -> set[str]:
    return {section.address for section in iter_recipes()}


def test_each_recipe_is_followed_or_exempted(recipes: set[str], followed: set[str]) -> None:
    untested = sorted(recipes - followed - {*EXEMPTED})
    assert not untested, "follow these in tests/proof/recipes/:\n" + "\n".join(untested)


def test_each_exemption_is_for_a_recipe_that_no_test_follows(
    recipes: set[str], followed: set[str]
) -> None:
    assert {*EXEMPTED} - (recipes - followed) == set()


@pytest.mark.parametrize(("original", "copy"), REPEATS)
def test_repeated_recipe_does_only_what_a_followed_section_does(
    original: str, copy: str, followed: set[str]
) -> None:
    assert f"docs/{original}" in followed
    (original_section,) = read_sections(f"docs/{original}")
    (copied_section,) = read_sections(f"docs/{copy}")
    assert list_actions(copied_section) <= list_actions(original_section)


def test_address_counts_only_if_a_test_reaches_it_and_reads_blocks() -> None:
    source = """
USED = "docs/a.md#used"
UNUSED = "docs/a.md#unused"
def helper(): read_steps(USED)
def forgotten(): read_steps("docs/a.md#forgotten")
def test_it():
    "Follows docs/a.md#claimed."
    helper()  # docs/a.md#commented
"""
    assert find_followed_addresses(source) == {"docs/a.md#used"}
    assert find_followed_addresses(source.replace("read_steps", "print")) == set()
