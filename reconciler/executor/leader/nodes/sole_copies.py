"""Find the repositories and images that the cluster would lose with a node."""

from __future__ import annotations

from collections.abc import Collection

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.fsm.images import list_digests_to_preserve, strip_cluster_registry_prefix
from reconciler.fsm.state import State


def list_sole_copies(
    state: State, agents: AgentPool | None, node: str, *, shares_disk: bool = False
) -> list[str] | None:
    """Name the repositories and needed images of a draining node that no ready node has.

    Returns None until the leader knows the node's images. If the nodes share a disk, as in
    `mill dev`, images from other registries are never copied, and do not count.
    """
    agent = agents.get(node) if agents else None
    if agents is None or (agent is not None and agent.is_expected and not agent.connected):
        return None

    def is_sole(holders: Collection[str]) -> bool:
        return node in holders and _list_ready_nodes(state).isdisjoint(holders)

    repositories = [name for name, record in state.repositories.items() if is_sole(record.nodes)]
    external = () if shares_disk else list_sole_external_images(state, agents, node)
    images = [image for image, _ in external]
    for stored in filter(None, map(state.images.get, list_digests_to_preserve(state))):
        if is_sole(stored.nodes):
            images.append(f"{stored.names[0].repository}@{stored.digest[:19]}")
    return [
        *(f"repository {name}" for name in sorted(repositories)),
        *(f"image {name}" for name in sorted(images)),
    ]


def list_sole_external_images(state: State, agents: AgentPool, node: str) -> set[tuple[str, str]]:
    """Return the name and digest of each needed image from another registry that a draining node
    has, and no ready node. That registry may have deleted it since.
    """
    agent = agents.get_if_connected(node)
    others = filter(None, map(agents.get, _list_ready_nodes(state)))
    needed = list_digests_to_preserve(state) - {
        digest for other in others for _, digest in other.images
    }
    return {
        (image, digest)
        for image, digest in (agent.images if agent else ())
        if digest in needed and not strip_cluster_registry_prefix(image)
    }


def _list_ready_nodes(state: State) -> set[str]:
    return {name for name, node in state.nodes.items() if node.status == "ready"}
