from __future__ import annotations

from tests.releases.world import StoryWorld


def run(world: StoryWorld, command: str) -> str:
    result = world.bob.run(command)
    assert result.code == 0, result.text
    world.settle()
    return result.text
