"""One rule decides which images a limited token, a limited source and a preview may use."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reconciler.executor.builds.builder import BUILD_IMAGE_RPC
from reconciler.fsm.commands import PushImage
from reconciler.fsm.images import BaseImage, BuildInputs, is_cluster_image_allowed
from tests.releases.forge import FORGE_URL
from tests.side_effects.outside import Registry, make_digest, running_cluster
from tests.side_effects.world import QUICK, REPOSITORY, World

pytestmark = pytest.mark.slow

PRIVATE = "registry.test/team/billing"
OTHERS = f"""
service "billing" {{ image = "{PRIVATE}:%s"; registry_auth = "login"; QUICK }}
service "ledger" {{ build {{ }}; QUICK }}
service "shop" {{ image = "images.mill/shop:v1"; QUICK }}
service "cache" {{ image = "registry.test/memcached:7"; registry_auth = "login"; QUICK }}
service "queue" {{ image = "registry.test/memcached:6"; QUICK }}
"""
SITE = 'service "photos-site" { build { context = "site" }; QUICK }\n'
OLD, LIVE = (make_digest(f"{PRIVATE}:{tag}", 0) for tag in ("v1", "v2"))


@pytest.fixture
def world(tmp_path: Path) -> Iterator[World]:
    """Another team's stack, and a limited source with a private image and a built one."""
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        world = World(cluster, registry)
        for name in ("shop", "photos", "photos/tools", "unused"):
            push_image(world, name)
        world.write({"shop/site/Dockerfile": "FROM scratch\n", "others/Dockerfile": "FROM a\n"})
        world.run("mill secret set login a:b", "mill secret set own c:d --registry registry.test")
        for tag in ("v1", "v2"):
            world.write({"others/app.mill": OTHERS % tag})
            world.run("mill deploy ../others")
        write(world, 'image = "registry.test/team/photos:v1"; registry_auth = "own"')
        world.push("Add the photos")
        world.run(f"mill git add prod {REPOSITORY} --path shop --services 'photos*'")
        assert get_source(world, "prod")["status"] == "synced"
        yield world
        assert not cluster.loop.errors


def push_image(world: World, name: str, tag: str = "v1") -> None:
    cluster = world.cluster
    command = PushImage(
        repository=name,
        tag=tag,
        digest=make_digest(name) if tag == "v1" else make_digest(name, tag),
        size_bytes=1,
        nodes=(*cluster.processes,),
    )
    cluster.loop.run(cluster.processes[cluster.log.leader].node.ledger.propose_command(command))


def write(world: World, image: str, name: str = "photos") -> None:
    world.write({"shop/app.mill": f'{SITE}service "{name}" {{ {image}; {QUICK} }}'})


def get_source(world: World, name: str) -> Any:
    return world.reader.get_json(f"/v1/sources/{name}")


def list_references(world: World, service: str) -> list[str]:
    """Return a service's built image by name, by digest, and by digest under another name."""
    row = world.reader.get_json(f"/v1/services/{service}")
    name, digest = row["image"].partition("@")[0], row["digest"]
    return [name, f"{name.partition(':')[0]}@{digest}", f"registry.test/any@{digest}"]


def list_foreign_images(world: World) -> list[str]:
    references = [
        *(f"{PRIVATE}{suffix}" for suffix in (":v2", ":v1", f"@{LIVE}", f"@{OLD}")),
        *(f"registry.test/any@{digest}" for digest in (LIVE, OLD, make_digest("shop"))),
        *list_references(world, "ledger"),
        *("images.mill/shop:v1", f"images.mill/photos@{make_digest('shop')}"),
        "images.mill/unused:v1",
    ]
    with_login = (LIVE, make_digest("shop"))
    return [f'image = "{reference}"' for reference in references] + [
        f'image = "registry.test/team/photos@{digest}"; registry_auth = "own"'
        for digest in with_login
    ]


def list_common_images() -> list[str]:
    """Return the images that every kind of caller keeps."""
    references = ("registry.test/public:1", "registry.test/memcached:8", "images.mill/photos:v1")
    return [
        *(f'image = "{reference}"' for reference in references),
        f'image = "images.mill/photos/tools@{make_digest("photos/tools")}"',
        'image = "registry.test/team/photos:v2"; registry_auth = "own"',
    ]


def is_deployed(world: World, image: str, source: str, name: str = "photos") -> bool:
    """Push a commit with an image, and return whether a source or the preview deploys it."""
    write(world, image, name)
    world.git("add", "-A")
    world.git("commit", "-qm", "Change the image", "--allow-empty")
    branch = "idea" if source == "prod-idea" else "main"
    world.git("push", "-q", "origin", f"HEAD:refs/heads/{branch}")
    world.run(f"mill git sync {source}")
    row = get_source(world, source)
    if row["applied"] == world.git("rev-parse", "HEAD"):
        return True
    assert "is not allowed to use the image" in row["reason"]
    return False


def record_build_requests(world: World) -> list[Any]:
    requests: list[Any] = []
    for process in world.cluster.processes.values():
        build = process.handlers[BUILD_IMAGE_RPC]
        process.handlers[BUILD_IMAGE_RPC] = lambda r, build=build: requests.append(r) or build(r)
    return requests


def test_limited_token_gets_only_its_own_images(world: World) -> None:
    own = make_digest("registry.test/team/photos:v1", 0)
    user = world.create_user("ci", "--service photos --service photos-site")
    kept = [*list_common_images(), f'image = "registry.test/team/photos@{own}"']
    for image in (*list_foreign_images(world), *kept):
        write(world, image)
        result = user.run(f"mill plan {world.checkout}/shop")
        assert (result.code == 0) == (image in kept), (image, result.text)
        assert (image in kept) or "this token is not allowed to use the image" in result.text


def test_limited_source_gets_only_its_own_images(world: World) -> None:
    for image in list_foreign_images(world):
        assert not is_deployed(world, image, "prod"), image
    earlier = make_digest("registry.test/team/photos:v1", 0)
    for image in (
        *list_common_images(),
        f'image = "registry.test/team/photos@{earlier}"',
        f'image = "{list_references(world, "photos-site")[0]}"',
        f'image = "{PRIVATE}@{LIVE}"; registry_auth = "own"',
    ):
        assert is_deployed(world, image, "prod"), image


def test_preview_of_an_unlimited_source_is_limited_too(world: World) -> None:
    world.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    world.run("mill git set prod --services ''")
    world.run("mill git previews prod --host '*.preview.example.com' --secrets own")
    for image in (*list_common_images(), f'image = "{list_references(world, "photos-site")[1]}"'):
        assert is_deployed(world, image, "prod-idea"), image
    assert is_deployed(
        world, 'image = "registry.test/team/photos:v3"; registry_auth = "own"', "prod"
    )
    productions = make_digest("registry.test/team/photos:v3", 0)
    for image in (*list_foreign_images(world)[::3], f'image = "{PRIVATE}-x@{productions}"'):
        assert not is_deployed(world, image, "prod-idea"), image
    assert not is_deployed(world, 'image = "images.mill/shop:v1"', "prod-idea", name="shop")
    assert is_deployed(world, f'image = "registry.test/any@{LIVE}"', "prod")


def test_environment_gets_productions_pushed_images_and_promotes_its_own(world: World) -> None:
    world.run(
        f"mill git add staging {FORGE_URL}/team/app.git --poll 1h --path shop --secrets own "
        "--environment staging --environment-host staging.example.com --services 'photos*-staging'"
    )
    assert is_deployed(world, 'image = "images.mill/photos:v1"', "staging")
    assert not is_deployed(world, 'image = "images.mill/shop:v1"', "staging")

    world.run(
        "mill git set staging --services ''", "mill git set prod --services photos,photos-site"
    )
    assert is_deployed(world, 'image = "images.mill/unused:v1"', "staging")
    assert not is_deployed(world, 'image = "images.mill/unused:v1"', "prod")
    world.run("mill git gate prod --after staging")
    assert is_deployed(world, 'image = "images.mill/unused:v1"', "staging")
    world.run("mill git sync prod")
    assert get_source(world, "prod")["applied"] == world.git("rev-parse", "HEAD")


def test_build_gets_the_same_rule_for_its_base_images(world: World) -> None:
    """The building node reads the Dockerfile, so it must be told what the deploy may use."""
    own, foreign = (list_references(world, name)[:2] for name in ("photos-site", "ledger"))
    user = world.create_user("ci", "--service photos --service photos-site")
    requests = record_build_requests(world)
    world.write({"shop/site/page": "from git"})
    world.push("Change the site")
    world.run("mill git sync prod")
    for text, caller in (("limited", user), ("unlimited", world.admin)):
        world.write({"shop/site/page": text})
        world.run("mill deploy --yes", user=caller)
    *limited, unlimited = requests
    assert (len(limited), unlimited.bound) == (2, ())
    images = world.cluster.processes[world.cluster.log.leader].node.ledger.state.images
    kept = [*own, "images.mill/photos:v1"]
    for request in limited:
        for image in (*kept, *foreign, "images.mill/shop:v1"):
            is_allowed = is_cluster_image_allowed(images, image, request.bound, request.own_digests)
            assert is_allowed == (image in kept), image


def test_stack_keeps_the_repositories_that_it_runs_and_gains_no_other(world: World) -> None:
    user = world.create_user("ci", "--service photos --service photos-site")
    for name in ("shop", "shop/admin"):
        push_image(world, name, "v2")
    built = list_references(world, "photos-site")[1].partition("@")[2]
    assert is_deployed(world, f'image = "{PRIVATE}@{built}"', "prod")
    assert not is_deployed(world, f'image = "{PRIVATE}@{LIVE}"', "prod")
    for first, second in (
        ("images.mill/shop:v1", "images.mill/shop:v2"),
        (f"{PRIVATE}@{make_digest(17)}", f"{PRIVATE}@{make_digest(18)}"),
    ):
        assert not is_deployed(world, f'image = "{first}"', "prod")
        assert "ask an admin to deploy photos" in get_source(world, "prod")["reason"]
        world.run("mill deploy --yes")
        assert is_deployed(world, f'image = "{first}"', "prod")
        write(world, f'image = "{second}"')
        world.run("mill plan", user=user)
        assert is_deployed(world, f'image = "{second}"', "prod")
    for image in ("images.mill/shop/admin:v2", list_references(world, "ledger")[0]):
        assert not is_deployed(world, f'image = "{image}"', "prod")


def test_token_gains_no_image_from_another_service_in_its_manifest(world: World) -> None:
    user = world.create_user("ci", "--service photos")
    service = 'service "%s" { image = "images.mill/shop:v1"; QUICK }\n'
    world.write({"both/app.mill": service % "shop" + service % "photos"})
    result = user.run(f"mill plan {world.checkout}/both")
    assert result.text.count("this token is not allowed to use the image") == 1


def test_preview_gets_productions_images_and_base_images_that_need_no_login(world: World) -> None:
    for name in ("example.com", "base"):
        push_image(world, name)
    push_image(world, "base", "v2")
    world.run("mill git set prod --services ''")
    base = BaseImage("images.mill/base:v1", make_digest("base"))
    world.registry.build_inputs = BuildInputs(bases=(base,))
    world.write({"shop/site/page": "production"})
    images = (f"{PRIVATE}@{make_digest('public')}", "images.mill/example.com:v1")
    for image in images:
        assert is_deployed(world, f'image = "{image}"', "prod")
    requests = record_build_requests(world)
    world.registry.build_inputs = None
    world.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    world.write({"shop/site/page": "preview"})
    world.run("mill git previews prod --host '*.preview.example.com'")
    private = f"registry.test/team/photos@{make_digest('registry.test/team/photos:v1', 0)}"
    for image in (private, f"{PRIVATE}@{LIVE}", *images):
        assert is_deployed(world, f'image = "{image}"', "prod-idea") == (image in images), image
    (request,) = requests
    assert {base.digest, make_digest("base", "v2")} <= set(request.own_digests)
    assert make_digest("shop") not in request.own_digests


def test_base_image_of_another_stacks_build_stays_forbidden(world: World) -> None:
    base = BaseImage("images.mill/unused:v1", make_digest("unused"))
    world.registry.build_inputs = BuildInputs(bases=(base,))
    world.write({"others/Dockerfile": f"FROM {base.image}\n"})
    world.run("mill deploy ../others")
    world.registry.build_inputs = None
    assert not is_deployed(world, f'image = "{base.image}"', "prod")
