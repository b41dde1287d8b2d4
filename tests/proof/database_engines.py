"""The rows of the database matrix: each engine's settings, and the commands that use it."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial

from tests.images.build import BuiltTestImage
from tests.proof import database_images as images

ROOT, APP = '"${secret(root.password)}"', '"${secret(app.password)}"'


@dataclass(frozen=True)
class Engine:
    """A database, and the shell commands that use it.

    `admin` runs in the database's container, and reads the statements `fill`, `spoil` or `rotate`.
    `query` runs in `client` and prints `rows`. `extra_query` does so with the role that `fill`
    created, and uses the routines.

    `inspect` prints the whole server from its catalogs, without the dump's tools, except for the
    table `ledger`. `append` adds row $n to that, and `count` prints its size and its last row.
    `login` tries $USER and $PASSWORD. After `break_load`, the server works but its dump fails.
    """

    build_image: Callable[[], BuiltTestImage]
    path: str
    env: str
    settings: str
    backup: str
    admin: str
    fill: str
    spoil: str
    query: str
    rotate: str = ""
    extra_query: str = ""
    extra_rows: str = ""
    client: str = "app"
    rows: str = "book"
    inspect: str = ""
    login: str = ""
    append: str = "insert into ledger values ($n);"
    count: str = "select count(*) from ledger; select max(n) from ledger;"
    break_load: str = ""


INSPECT_POSTGRES = r"""
select rolname, rolsuper, rolinherit, rolcreaterole, rolcreatedb, rolcanlogin, rolconnlimit,
  rolvaliduntil, rolconfig from pg_roles order by 1;
select roleid::regrole::text, member::regrole::text, admin_option from pg_auth_members order by 1,2;
select datname, datdba::regrole, encoding, datallowconn, datistemplate,
  array(select unnest(datacl)::text order by 1),
  (select setconfig from pg_db_role_setting where setdatabase = d.oid)
from pg_database d order by 1;
""" + "".join(
    rf"""\connect "{name}"
select nspname, nspowner::regrole, nspacl from pg_namespace where nspname !~ '^pg_' order by 1;
select extname, extversion from pg_extension order by 1;
select oid::regclass::text, relowner::regrole, relacl, pg_get_indexdef(oid), pg_get_viewdef(oid),
  array(select (attname, atttypid::regtype, attnotnull) from pg_attribute
    where attrelid = c.oid and attnum > 0 order by attnum)
from pg_class c where oid >= 16384 and relname !~ '^pg_' order by 1;
select conname, pg_get_constraintdef(oid) from pg_constraint where oid >= 16384 order by 1, 2;
select pg_get_triggerdef(oid) from pg_trigger where not tgisinternal order by 1;
select oid::regprocedure::text, md5(prosrc), proacl from pg_proc where oid >= 16384 order by 1;
select * from pg_sequences order by 1, 2;
select format('select %L, md5(string_agg(t::text, null order by t::text)) from %1$s t',
  oid::regclass) from pg_class where oid >= 16384 and relkind = 'r' and relname <> 'ledger'
order by 1 \gexec
"""
    for name in ("shop", "postgres", "template1", "other db")
)
INSPECT_MYSQL = """use information_schema;
select * from schemata order by 2;
select table_schema, table_name, column_name, column_type, column_key from columns
where table_schema not in ('mysql', 'sys', 'information_schema', 'performance_schema')
order by 1, 2, 3;
select routine_name, definer, routine_definition from routines where routine_schema = 'shop';
select table_name, definer, view_definition from views where table_schema = 'shop';
select trigger_name, action_statement from triggers where trigger_schema = 'shop';
select event_name, status, event_definition from events;
select User, Host, plugin from mysql.user order by 1, 2;
select * from user_privileges order by 1, 3; select * from schema_privileges order by 1, 3, 4;
select * from table_privileges order by 1, 3, 4, 5; select * from mysql.procs_priv;
show grants for reports; checksum table shop.orders, `other db`.t;
/*M! select *, row_start, row_end from shop.prices for system_time all order by 1 */;
"""
INSPECT_MONGODB = """db.getMongo().getDBNames().sort().forEach(name => {
  if (name == 'local' || name == 'config') return;
  const other = db.getSiblingDB(name);
  print(name); printjson(other.getRoles({showPrivileges: true}).map(r => [r.role, r.roles]));
  other.getUsers().forEach(user => print(user._id, user.roles.map(tojsononeline).sort()));
  other.getCollectionInfos({name: {$not: /^system|ledger/}}).forEach(info => printjson([
    info.name, info.options, other[info.name].find().sort({_id: 1}).toArray(),
    info.type == 'view' || other[info.name].getIndexes()]));
})"""
PSQL = "psql -XAtq -v ON_ERROR_STOP=1"
POSTGRES = Engine(
    partial(images.build_postgres_image, 15),
    "/var/lib/postgresql",
    f'POSTGRES_USER = "boss"; POSTGRES_PASSWORD = {ROOT}; APP_PASSWORD = {APP}',
    'port = 5432\n  health { command = ["pg_isready"] }',
    'dump = "postgres"',
    admin=f"PGPASSWORD=$POSTGRES_PASSWORD {PSQL} -U boss shop",
    fill=r"""update orders set item = 'book';
        create role readers; create role reports login password 'by hand' in role readers;
        grant select on orders to readers;
        create function total() returns bigint language sql as 'select count(*) from orders';
        create function keep() returns trigger language plpgsql as 'begin return new; end';
        create trigger stamp before insert on orders for each row execute function keep();
        alter database postgres set work_mem = '7MB'; create database "other db";
        create table ledger (n int primary key);
        drop table samples; drop database scratch; drop role demo; alter role locked password null;
        alter role legacy password 'strong' connection limit -1; alter role legacy reset all;
        revoke pg_monitor, app from legacy;""",
    inspect=INSPECT_POSTGRES,
    login=f"PGPASSWORD=$PASSWORD {PSQL} -h $HOST -U $USER postgres -c ''",
    break_load="""create function fold(text) returns text language sql immutable as 'select $1';
        create function search_key(text) returns text language sql immutable as 'select fold($1)';
        create index on orders (search_key(item));""",
    spoil="delete from orders; drop function total; drop role reports;",
    rotate="alter role app password 'rotated'; alter role boss password 'root-rotated';",
    query=f'PGPASSWORD=$PASSWORD {PSQL} -h $HOST -U app shop -c "select item from orders"',
    extra_query=f'sql() {{ PGPASSWORD="by hand" {PSQL} -h $HOST -U reports "$1" -c "$2"; }}; '
    "sql shop 'select total(), tgname from pg_trigger where tgname ~ $$stamp$$'; "
    "sql postgres 'show work_mem'; "
    "sql 'other db' 'select 2'",
    extra_rows="1|stamp 7MB 2",
)
MARIADB = Engine(
    images.build_mariadb_image,
    "/var/lib/mysql",
    f"MYSQL_ROOT_PASSWORD = {ROOT}; MYSQL_PASSWORD = {APP}",
    'port = 3306\n  health { command = ["healthcheck.sh"]; deadline = "5m" }',
    'dump = "mariadb"',
    admin="MYSQL_PWD=$MYSQL_ROOT_PASSWORD $CLIENT -uroot -N shop",
    fill="""update orders set item = 'book';
        create role readers; grant select, execute, event, trigger on shop.* to readers;
        create user reports@'%' identified by 'by hand'; grant readers to reports@'%';
        grant select, execute on shop.* to reports@'%';
        /*!80013 set sql_require_primary_key = 0 */;
        create database `other db`; create table `other db`.t as select 2 as n;
        grant select on `other db`.t to reports@'%';
        create definer = reports function total() returns int sql security definer
          reads sql data return (select count(*) from orders);
        /*M! create view totals as select total() as n */;
        create trigger stamp before insert on orders for each row set new.item = new.item;
        create event tidy on schedule every 1 day starts now() + interval 1 day
          do delete from orders;
        /*M! create table prices (n int) with system versioning */;
        /*M! insert into prices values (1) */; /*M! update prices set n = 2 */;
        create table ledger (n int primary key);
        drop table samples; drop database scratch; drop user demo@'%', root@'%';
        alter user legacy@'%' identified by 'strong'; revoke select on shop.* from legacy@'%';
        """,
    inspect=INSPECT_MYSQL,
    login="MYSQL_PWD=$PASSWORD $CLIENT -h $HOST -u$USER -e 'do 1'",
    break_load="""create table broken (n int check (n > 0)); set check_constraint_checks = 0;
        insert into broken values (0);""",
    spoil="delete from orders; drop function total; drop user reports@'%';",
    rotate="alter user app@'%' identified by 'rotated', "
    "root@localhost identified by 'root-rotated';",
    query='MYSQL_PWD=$PASSWORD $CLIENT -h $HOST -uapp -N shop -e "select item from orders"',
    extra_query="MYSQL_PWD='by hand' $CLIENT -h $HOST -ureports -N -e 'set role readers; "
    "select shop.total(); select event_name from information_schema.events; "
    "select trigger_name from information_schema.triggers; select n from `other db`.t'",
    extra_rows="1 tidy stamp 2",
)
MONGO = "mongo --quiet --host $HOST"
MONGODB = Engine(
    images.build_mongodb_image,
    "/data/db",
    f'MONGO_INITDB_ROOT_USERNAME = "boss"; MONGO_INITDB_ROOT_PASSWORD = {ROOT}; '
    f"APP_PASSWORD = {APP}; ROOT = {ROOT}",
    "port = 27017",
    'dump = "mongodb"',
    admin='mongo --quiet -u boss -p "$MONGO_INITDB_ROOT_PASSWORD" --authenticationDatabase admin '
    'shop --eval "$(cat)"',
    fill="""db.orders.deleteMany({}); db.orders.insertOne({_id: 'book'});
        db.getSiblingDB('other').t.insertOne({_id: 2}); db.createView('recent', 'orders', []);
        db.createRole({role: 'readers', privileges: [], roles: ['read']});
        db.grantRolesToUser('app', [{role: 'read', db: 'other'}]);
        db.createUser({user: 'reports', pwd: 'by hand', roles: ['readers']});
        db.orders.createIndex({at: 1}); db.samples.drop();
        db.getSiblingDB('scratch').dropDatabase();
        db.dropUser('demo'); db.dropRole('testers'); db.changeUserPassword('legacy', 'strong')""",
    inspect=INSPECT_MONGODB,
    login=f"{MONGO} -u $USER -p $PASSWORD shop --eval 1",
    append="db.ledger.insertOne({_id: $n}, {j: true})",
    count="print(db.ledger.countDocuments({}), db.ledger.find().sort({_id: -1})[0]._id)",
    spoil="db.orders.deleteMany({}); db.dropUser('reports')",
    rotate="db.changeUserPassword('app', 'rotated'); "
    "db.getSiblingDB('admin').changeUserPassword('boss', 'root-rotated')",
    query=f'{MONGO} -u app -p "$PASSWORD" shop --eval '
    "\"db.orders.find().forEach(row => print(row._id)); db.getSiblingDB('other').t.findOne()._id\"",
    rows="book 2",
    extra_query=f"{MONGO} -u reports -p 'by hand' shop --eval 'db.recent.findOne()._id'",
    extra_rows="book",
)
ENGINES = {
    "postgres-15": POSTGRES,
    "postgres-18": replace(POSTGRES, build_image=partial(images.build_postgres_image, 18)),
    "postgis": replace(
        POSTGRES,
        build_image=partial(images.build_postgres_image, 15, "postgis", "postgis_topology"),
        fill=POSTGRES.fill
        + """create table places as select ST_Point(n, n, 4326) as at from generate_series(1, 50) n;
        create index on places using gist (at); select topology.CreateTopology('roads', 4326);
        insert into spatial_ref_sys values (990000, 'own', 1, '', '+proj=longlat');""",
    ),
    # Its load builds the index in shared memory, and needs a password even on the local socket.
    "pgvector": replace(
        POSTGRES,
        build_image=partial(images.build_postgres_image, 18, "vector"),
        env=f'{POSTGRES.env}; POSTGRES_INITDB_ARGS = "-A scram-sha-256"; '
        'OPTIONS = "-c maintenance_work_mem=256MB -c min_parallel_table_scan_size=0"',
        fill=POSTGRES.fill
        + """set max_parallel_maintenance_workers = 0; create table items (v vector(3));
        create index on items using hnsw (v vector_l2_ops);
        insert into items select array[n, n % 7, 1] from generate_series(1, 500) n;""",
    ),
    "mariadb": MARIADB,
    "mysql": replace(MARIADB, build_image=images.build_mysql_image, backup='dump = "mysql"'),
    "mongodb": MONGODB,
    "redis": Engine(
        images.build_redis_image,
        "/data",
        f"REDISCLI_AUTH = {APP}",
        "port = 6379",
        'command = ["redis-cli", "--rdb", "-"]',
        admin="redis-cli",
        fill="set item book",
        spoil="del item",
        inspect="get item",
        append="rpush ledger $n",
        count="llen ledger\nlindex ledger -1",
        query="REDISCLI_AUTH=$PASSWORD redis-cli -e -h $HOST get item",
    ),
    "sqlite": Engine(
        images.build_sqlite_image,
        "/data",
        f"UNUSED = {APP}",
        'health { command = ["test", "-s", "/data/shop.db"] }',
        'check = ["sqlite3", "/data/shop.db", "select item from orders"]',
        admin="su db -c 'sqlite3 -bail -cmd \".timeout 30000\" /data/shop.db'",
        fill="insert into orders values ('book'); create table ledger (n int);",
        inspect="pragma integrity_check; select sql from sqlite_master; select * from orders;",
        spoil="delete from orders;",
        query="su db -c \"sqlite3 /data/shop.db 'select item from orders'\"",
        client="db",
    ),
}
ENGINES["redis-appendonly"] = replace(
    ENGINES["redis"], env=f'{ENGINES["redis"].env}; OPTIONS = "--appendonly yes"'
)
MARIADB_LOGIN = r"-uroot -p\"$MYSQL_ROOT_PASSWORD\""
EARLIER_SETTINGS = {
    "postgres-15": 'command = ["pg_dumpall", "-U", "boss"]',
    "postgres-18": 'command = ["sh", "-c", "pg_dumpall -U boss | gzip"]; '
    'restore_command = ["sh", "-c", '
    "\"gunzip | psql -U boss postgres -c 'drop database shop' -f -\"]",
    "mariadb": f'command = ["sh", "-c", "mariadb-dump {MARIADB_LOGIN} -A --flush-privileges"]; '
    f'restore_command = ["sh", "-c", "exec mariadb {MARIADB_LOGIN}"]',
    "mysql": f'command = ["sh", "-c", "exec mysqldump {MARIADB_LOGIN} -A --single-transaction"]; '
    f'restore_command = ["sh", "-c", "exec mysql {MARIADB_LOGIN}"]',
    "mongodb": 'command = ["sh", "-c", "mongodump --archive -u boss -p $ROOT"]; '
    'restore_command = ["sh", "-c", "mongorestore --drop --archive -u boss -p $ROOT"]',
}
"""`backup` blocks such as users wrote before `dump` existed."""
