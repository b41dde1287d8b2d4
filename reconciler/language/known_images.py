"""The one table of common images, for the refusals, the backups, `mill import` and `mill new`."""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import lru_cache
from typing import Literal, NamedTuple

from reconciler.language.image_tags import parse_written_tag
from reconciler.language.spec import DumpEngine

POSTGRES_DATA_DIR = "/var/lib/postgresql"
POSTGRES_PRE_18_DATA_DIR = "/var/lib/postgresql/data"
REGISTRY_PREFIX_RE = re.compile(r"^(.*/)?library/|^([^/]*[.:][^/]*|localhost)/")
_PUBLIC_NAME_RE = re.compile(r"((index\.)?docker\.io/|(.*/)?library/)?[^/]+")
_VERSIONED_NAME_RE = re.compile(r"(.+?)(?:-(\d{2,4})(?:-\w+)?)?")
"""A database's name may include its version, as in `spilo-16` and `mysql-80-c9s`."""
_PACKAGERS = ("bitnami", "bitnamilegacy", "linuxserver")
"""They publish the same programs with other paths."""
_COMMON_WORDS = ("server", "wiki", "outline", "vault", "community-edition")
"""These names identify a product only with its maker's."""


class KnownImage(NamedTuple):
    """The facts about an image. All are empty for an unknown one."""

    role: Literal["", "app", "database", "server"] = ""
    """Set if a new version may migrate data. An app may also migrate a `database`, but no other
    `server`, such as a cache or a queue.
    """
    port: int = 0
    memory: str = ""
    """The memory that it needs, if more than mill's default."""
    data_dir: str = ""
    """Empty if it has none, or if that depends on settings."""
    program: str = ""
    """The executable that receives its arguments."""
    engine: str = ""
    """Set for a database whose major versions mill compares."""
    dump: DumpEngine = ""
    second_data_dir: str = ""
    """The directory for an app's keys or its SQLite database."""
    database_variables: str = ""
    """For an app with a built-in database, the pattern of the variables that select another."""
    has_only_database: bool = False
    """True if `data_dir` holds nothing that matters but that built-in database."""
    declares_volume: bool = False
    """True for an app whose `VOLUME` a team's own image of the same name inherits."""
    has_extension_tag: bool = False
    """True if its tag starts with the version of an extension, not of the database."""
    is_alpine: bool = False


def _app(port: int = 0, memory: str = "", data_dir: str = "") -> KnownImage:
    return KnownImage("app", port, memory, data_dir)


def _server(port: int = 0, memory: str = "", data_dir: str = "", program: str = "") -> KnownImage:
    return KnownImage("server", port, memory, data_dir, program)


_POSTGRES = KnownImage(
    "database", 5432, "512M", POSTGRES_DATA_DIR, "postgres", "PostgreSQL", "postgres"
)
_EXTENDED_POSTGRES = _POSTGRES._replace(has_extension_tag=True)
_MYSQL = KnownImage("database", 3306, "1G", "/var/lib/mysql", "mysqld", "MySQL", "mysql")
_MARIADB = KnownImage("database", 3306, "512M", "/var/lib/mysql", "mariadbd", "MariaDB", "mariadb")
_MONGODB = KnownImage("database", 27017, "512M", "/data/db", "mongod", "MongoDB", "mongodb")

_IMAGES = {
    # Each key lists repositories. A name without a maker is an official image.
    "postgres immich-app/postgres supabase/postgres postgis/postgis pgrouting/pgrouting "
    "railway/postgres-ssl": _POSTGRES,
    "postgresql postgresql-repmgr postgres-repmgr zalando/spilo "
    "percona/percona-distribution-postgresql": _POSTGRES._replace(data_dir=""),
    "pgvector/pgvector ankane/pgvector tensorchord/pgvecto-rs tensorchord/vchord-postgres "
    "paradedb/paradedb citusdata/citus": _EXTENDED_POSTGRES,
    "timescale/timescaledb timescale/timescaledb-postgis": _EXTENDED_POSTGRES._replace(
        is_alpine=True
    ),
    "timescale/timescaledb-ha": _EXTENDED_POSTGRES._replace(data_dir=""),
    "mysql mysql/mysql-server percona percona/percona-server": _MYSQL,
    "mariadb mariadb-galera": _MARIADB,
    "mongo mongodb mongodb/mongodb-community-server mongodb/mongodb-enterprise-server "
    "percona/percona-server-mongodb": _MONGODB,
    "clickhouse clickhouse/clickhouse-server": KnownImage(
        "database", 8123, "2G", "/var/lib/clickhouse"
    ),
    "mssql/server rhel/server": KnownImage("database", 1433, "2G", "/var/opt/mssql"),
    "redis": _server(6379, "", "/data", "redis-server")._replace(engine="Redis"),
    "valkey/valkey": _server(6379, "", "/data", "valkey-server"),
    "redis/redis-stack redis/redis-stack-server eqalpha/keydb": _server(6379, "", "/data"),
    "dragonflydb/dragonfly": _server(6379, "1G", "", "dragonfly"),
    "rabbitmq": _server(5672, "512M", "/var/lib/rabbitmq", "rabbitmq-server"),
    "elasticsearch/elasticsearch": _server(9200, "2G", "/usr/share/elasticsearch/data"),
    "opensearchproject/opensearch": _server(9200, "2G", "/usr/share/opensearch/data"),
    "getmeili/meilisearch": _server(7700, "512M", "/meili_data"),
    "qdrant/qdrant": _server(6333, "512M", "/qdrant/storage"),
    "solr": _server(8983, "1G", "/var/solr"),
    "apache/kafka confluentinc/cp-kafka": _server(9092, "1G", "/var/lib/kafka/data"),
    "zookeeper": _server(2181, "512M", "/data"),
    "minio/minio": _server(9000, "512M", "/data", "minio"),
    "influxdb": _server(8086, "512M", "/var/lib/influxdb2"),
    "prom/prometheus prometheus/prometheus": _server(9090, "512M", "/prometheus"),
    "couchdb": KnownImage("database", data_dir="/opt/couchdb/data"),
    "cassandra": KnownImage("database", 9042, "4G", "/var/lib/cassandra"),
    "neo4j": KnownImage("database", 7687, "2G", "/data"),
    "hashicorp/vault": _server(8200, "", "/vault/file"),
    "hashicorp/consul": _server(8500, "", "/consul/data"),
    "wordpress nextcloud": _app(80, "512M", "/var/www/html")._replace(declares_volume=True),
    "classicpress/classicpress": _app(80, "512M"),
    "ghost": _app(2368, "512M", "/var/lib/ghost/content")._replace(declares_volume=True),
    "joomla matomo espocrm/espocrm": _app(data_dir="/var/www/html"),
    "drupal": _app(data_dir="/var/www/html/sites"),
    "mediawiki": _app(data_dir="/var/www/html/images")._replace(second_data_dir="/var/www/data"),
    "redmine": _app(data_dir="/usr/src/redmine/files")._replace(
        second_data_dir="/usr/src/redmine/sqlite"
    ),
    "gitea/gitea": _app(3000, "512M", "/data")._replace(declares_volume=True),
    "forgejo/forgejo matrixdotorg/synapse element-hq/synapse vaultwarden/server "
    "dani-garcia/vaultwarden": _app(data_dir="/data"),
    "gitlab/gitlab-ce gitlab/gitlab-ee": _app(80, "4G", "/var/opt/gitlab")._replace(
        second_data_dir="/etc/gitlab"
    ),
    "jenkins/jenkins": _app(8080, "2G", "/var/jenkins_home")._replace(
        database_variables="(?!)", declares_volume=True
    ),
    "sonarqube": _app(9000, "2G", "/opt/sonarqube/data"),
    "keycloak/keycloak": _app(8080, "1G")._replace(database_variables="KC_DB|DB_ADDR"),
    "metabase/metabase": _app(3000, "2G", "/metabase.db")._replace(
        database_variables="MB_DB_(HOST|CONNECTION)", has_only_database=True
    ),
    "grafana/grafana grafana/grafana-oss grafana/grafana-enterprise": _app(
        3000, "", "/var/lib/grafana"
    )._replace(database_variables="GF_DATABASE_(HOST|URL)", has_only_database=True),
    "louislam/uptime-kuma": _app(data_dir="/app/data")._replace(
        database_variables="UPTIME_KUMA_DB_HOST"
    ),
    "n8nio/n8n": _app(data_dir="/home/node/.n8n")._replace(
        database_variables="DB_(POSTGRES|MYSQL)DB_"
    ),
    "miniflux/miniflux plankanban/planka invoiceninja/invoiceninja requarks/wiki bookstack odoo "
    "invoiceninja/invoiceninja-debian mattermost/mattermost-team-edition mastodon/mastodon "
    "mattermost/mattermost-enterprise-edition immich-app/immich-server umami-software/umami "
    "plausible/community-edition outlinewiki/outline goauthentik/server directus/directus "
    "paperless-ngx/paperless-ngx nocodb/nocodb listmonk/listmonk": _app(),
    "memcached": KnownImage(port=11211, program="memcached"),
    "nats": KnownImage(port=4222, program="nats-server"),
    "kibana": KnownImage(port=5601, memory="1G"),
    "logstash": KnownImage(port=5044, memory="1G"),
    "cp-zookeeper": KnownImage(port=2181, memory="512M"),
    "nginx httpd caddy phpmyadmin": KnownImage(port=80),
    "nginx-unprivileged adminer": KnownImage(port=8080),
    "mailhog mailpit": KnownImage(port=1025),
    "etcd": KnownImage(port=2379),
    "php": KnownImage(port=9000),
    "gotenberg": KnownImage(port=3000, memory="512M"),
    "tika": KnownImage(port=9998, memory="512M"),
    "smtp": KnownImage(port=25),
    "registry": KnownImage(port=5000, data_dir="/var/lib/registry"),
    "mosquitto": KnownImage(port=1883, data_dir="/mosquitto/data"),
    "gitlab": KnownImage(port=80, memory="4G"),
    "ollama": KnownImage(port=11434, memory="4G"),
}
_IMAGE_BY_REPOSITORY = {name: row for names, row in _IMAGES.items() for name in names.split()}
_IMAGE_BY_NAME = {name.rpartition("/")[2]: row for name, row in _IMAGE_BY_REPOSITORY.items()}
del _IMAGE_BY_NAME["server"]
_BITNAMI_DATA_DIRS = {
    **{name: f"/bitnami/{name}/data" for name in ("redis", "valkey", "mysql", "minio")},
    **{
        name: f"/bitnami/{name}"
        for name in ("postgresql", "mariadb", "mongodb", "rabbitmq", "kafka", "zookeeper")
    },
}


def image_base_name(image: str) -> str:
    """Return an image's bare name: `postgres` for `docker.io/library/postgres:16-alpine`."""
    return re.split(r"[:@]", image.rsplit("/", 1)[-1])[0].lower()


def _split_repository(image: str) -> tuple[str, str]:
    """Return an image's maker, which is "" for an official one, and its bare name."""
    image = re.sub(r"^docker\.gitea\.com/", "gitea/", image)  # the maker's own registry
    repository = re.split(r"[:@]", REGISTRY_PREFIX_RE.sub("", image))[0]
    maker, name = ["", *repository.lower().split("/")][-2:]
    return maker, name


def _split_version(name: str) -> tuple[str, str]:
    match = _VERSIONED_NAME_RE.fullmatch(name)
    return (match[1], match[2] or "") if match else (name, "")


@lru_cache(maxsize=1024)
def lookup_image_defaults(image: str) -> KnownImage:
    """Return the facts about an image by the last part of its name, which a copy or a derived
    image usually keeps.
    """
    maker, name = _split_repository(image)
    tag = parse_written_tag(image)
    known = _IMAGE_BY_REPOSITORY.get(f"{maker}/{name}") or _IMAGE_BY_NAME.get(name)
    if known is None:
        known = _IMAGE_BY_NAME.get(_split_version(name)[0], KnownImage())
        known = known._replace(data_dir="") if known.engine else KnownImage()
    if maker in _PACKAGERS:
        directory = "/config" if maker == "linuxserver" else _BITNAMI_DATA_DIRS.get(name, "")
        known = known._replace(data_dir=directory if known.role else "", second_data_dir="")
    elif known.data_dir == POSTGRES_DATA_DIR:
        if () < (_parse_postgres_major(image, known) or _leading_numbers(tag)) < (18,):
            known = known._replace(data_dir=POSTGRES_PRE_18_DATA_DIR)
    elif name == "influxdb" and tag.startswith("1"):
        known = known._replace(data_dir="/var/lib/influxdb")
    elif name in ("gitea", "forgejo") and "rootless" in tag:
        known = known._replace(data_dir="/var/lib/gitea", second_data_dir="/etc/gitea")
    elif known.role == "app" and not (known.declares_volume or _is_published_by_maker(image)):
        known = known._replace(data_dir="")
    if "fpm" in tag:
        return known._replace(port=9000)
    if name == "php" and "apache" in tag:
        return known._replace(port=80)
    if name in ("php", "wordpress") and "cli" in tag:
        return known._replace(port=0, memory="")
    return known


def find_third_party_image(image: str) -> KnownImage | None:
    """Return the facts about a known app or server, or None if the image may be the team's own."""
    known = lookup_image_defaults(image)
    return known if known.role and _is_published_by_maker(image) else None


def _is_published_by_maker(image: str) -> bool:
    maker, name = _split_repository(image)
    if maker:
        return maker in _PACKAGERS or f"{maker}/{name}" in _IMAGE_BY_REPOSITORY
    if name in _COMMON_WORDS or name not in _IMAGE_BY_NAME:
        return False
    # Teams build their own WordPress or Drupal, and push it under that name.
    return _IMAGE_BY_NAME[name].role != "app" or bool(_PUBLIC_NAME_RE.fullmatch(image))


def needs_data_dir(known: KnownImage, variables: Iterable[str]) -> bool:
    """Return False for an image without a data directory, or whose variables make it needless."""
    has_other_database = any(re.match(known.database_variables, name) for name in variables)
    return bool(known.data_dir) and not (known.has_only_database and has_other_database)


class DatabaseVersion(NamedTuple):
    """A database and the facts that decide its data format, as far as its image's name has them.

    `major` is (16,) for PostgreSQL 16.4, (8, 4) for MySQL 8.4.2, (8,) for `mysql:8`, and () for
    `latest`. `libc` is set for PostgreSQL, whose indexes depend on how that library sorts text.
    """

    engine: str
    major: tuple[int, ...]
    libc: Literal["", "musl", "glibc"] = ""

    def describe(self) -> str:
        return f"{self.engine} {'.'.join(map(str, self.major)) or '(version unknown)'}"


def parse_database_image(image: str) -> DatabaseVersion | None:
    """Return the database that an image reference names, or None for any other image."""
    known = lookup_image_defaults(image)
    tag = parse_written_tag(image).lower()
    in_name = _split_version(image_base_name(image))[1]
    if not known.engine:
        return None
    if known.engine == "Redis":
        return DatabaseVersion(known.engine, _leading_numbers(in_name or tag)[:1])
    if known.engine == "PostgreSQL":
        version = DatabaseVersion(known.engine, _parse_postgres_major(image, known))
        if known.is_alpine or "alpine" in tag:
            return version._replace(libc="musl")
        return version if "@" in image and not tag else version._replace(libc="glibc")
    split = 2 if known.engine == "MariaDB" else 1
    text = f"{in_name[:split]}.{in_name[split:]}" if in_name else tag
    return DatabaseVersion(known.engine, _leading_numbers(text))


def _parse_postgres_major(image: str, known: KnownImage) -> tuple[int, ...]:
    tag = parse_written_tag(image).lower()
    if marked := re.search(r"(?:^|[-_])pg(\d[\d.]*)", tag):
        tag = marked[1]
    elif known.has_extension_tag:
        tag = ""
    numbers = _leading_numbers(_split_version(image_base_name(image))[1] or tag)
    return numbers[:1] if numbers >= (10,) else numbers


def _leading_numbers(tag: str) -> tuple[int, ...]:
    match = re.match(r"v?(\d{1,2})(?:\.(\d+))?(?:$|[-_.]|beta|rc)", tag)
    return tuple(int(number) for number in match.groups() if number) if match else ()
