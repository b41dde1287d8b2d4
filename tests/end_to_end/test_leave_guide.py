"""A team follows the guide for leaving mill, and reads each copy with other tools."""

from __future__ import annotations

from pathlib import Path

import pytest

from examples.demo.images import postgres_image
from tests.end_to_end.conftest import run_cluster
from tests.end_to_end.guides import MARKER, follow_guides
from tests.images.build import push_image
from tests.images.busybox import find_busybox

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]

SHOP = """
export REGISTRY_AUTH_FILE=$HOME/auth.json
mill volume store /mnt/backups
printf 'two\\nlines' | mill secret set pay.key
cat > app.mill <<'END'
secret "db.password" { generate = 32 }
service "db" {
  image = "postgres:15"
  port  = 5432
  env { POSTGRES_USER = "app"; POSTGRES_PASSWORD = "${secret(db.password)}" }
  volume "db-data" {
    path = "/var/lib/postgresql/data"
    size = "1G"
    backup { dump = "postgres"; verify = false }
  }
}
END
mill deploy app.mill
git init -b main shop && cd shop
cp BUSYBOX httpd
printf 'FROM scratch\\nCOPY httpd /\\n' > Dockerfile
cat > app.mill <<'END'
service "web" {
  build { }
  command = ["/httpd", "-f", "-p", "80"]
  port    = 80
  route "shop.test" { }
  volume "web-data" { path = "/app/uploads"; size = "1G"; backup { verify = false } }
}
END
git add . && git commit -m "Add the shop" && git tag v1 && git branch idea
mill git add shop && mill git remote shop && git push mill main idea v1 && cd
echo photo > a.jpg && mill cp a.jpg web:/app/uploads
mill exec db -- psql -U app -c "create table orders ()"
mill volume backup db-data
mill volume backup web-data
"""
COPIES = f"""
echo '{MARKER}the copies'
mill --json plan manifests --prune | jq -e '[.services[].action] == ["unchanged"]'
test "$(cat secrets/pay.key)" = "$(printf 'two\\nlines')"
if grep -rFf secrets/db.password manifests; then exit 1; fi
test "$(git -C shop rev-parse HEAD v1 mill/idea | uniq)" = "$(git -C ~/shop rev-parse HEAD)"
mkdir image && tar -C image -xf web.tar
tar -xOf "image/$(jq -r '.[0].Layers[0]' image/manifest.json)" httpd | cmp - shop/httpd
for dump in db.sql db-backup.sql; do grep 'CREATE TABLE public.orders' $dump; done
test "$(cat uploads/a.jpg web-backup/*/a.jpg)" = "$(printf 'photo\\nphoto')"
"""


async def test_guide_gets_everything_out_as_written(registry: str, tmp_path: Path) -> None:
    push_image(f"http://{registry}", "postgres", "15", postgres_image())
    (tmp_path / "backups").mkdir()
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        substitutions = {
            "BUSYBOX": str(find_busybox()),
            "postgres:15": f"{registry}/postgres:15",
            "/mnt/backups": str(tmp_path / "backups"),
            "10.0.0.1:4400": cluster.dev.api_url("node-1").removeprefix("http://"),
            "skopeo login": "skopeo login --tls-verify=false",
            "skopeo copy": "skopeo copy --src-tls-verify=false",
        }
        pages = ["docs/guides/leave-mill.md"]
        await follow_guides(cluster, tmp_path, pages, substitutions, COPIES, beginning=SHOP)
