"""A small app for each row of the table, keyed by the row's packages.

A client stores nothing, but makes a request that needs the login. A worker's app has `send`, which
queues a plain job, a delayed one and one for a named queue; each job creates a file of that name. A
migration creates the table `notes`.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import NamedTuple

_PYTHON_START = """import asyncio, os, urllib.parse
url = os.environ.get("DATABASE_URL") or os.environ.get("MONGODB_URI") or os.environ.get("REDIS_URL")
parts = urllib.parse.urlsplit(url)
login = dict(host=parts.hostname, port=parts.port, user=parts.username, password=parts.password)
"""
_CURSOR = "import {0}\n{0}.connect({1}).cursor().execute('select 1')"
_ASYNC = "async def main():\n    {}\nasyncio.run(main())"
_SQLALCHEMY = (
    "import sqlalchemy\nsqlalchemy.create_engine(url).connect().exec_driver_sql('select 1')"
)
_ASYNC_SQLALCHEMY = "from sqlalchemy.ext.asyncio import create_async_engine\n" + _ASYNC.format(
    "async with create_async_engine(url).connect() as db: await db.exec_driver_sql('select 1')"
)
_DJANGO = """import dj_database_url, environ
from django.conf import settings
settings.configure(DATABASES={"default": dj_database_url.config(), "other": environ.Env().db()})
from django.db import connections
for connection in connections.all(): connection.cursor().execute("select 1")
"""
_PYTHON_CLIENTS = {
    "sqlalchemy psycopg": _SQLALCHEMY,
    "sqlalchemy psycopg2": _SQLALCHEMY,
    "sqlalchemy pg8000": _SQLALCHEMY,
    "sqlalchemy asyncpg": _ASYNC_SQLALCHEMY,
    "sqlalchemy pymysql": _SQLALCHEMY,
    "sqlalchemy mysqlclient": _SQLALCHEMY,
    "sqlalchemy mysql-connector-python": _SQLALCHEMY,
    "sqlalchemy aiomysql": _ASYNC_SQLALCHEMY,
    "django psycopg": _DJANGO,
    "django psycopg2": f"import sys\nsys.modules['psycopg'] = None\n{_DJANGO}",
    "django mysqlclient": _DJANGO,
    "django pymysql": "import pymysql\npymysql.version_info = (2, 2, 1)\n"
    f"pymysql.install_as_MySQLdb()\n{_DJANGO}",
    "psycopg": _CURSOR.format("psycopg", "url"),
    "psycopg2": _CURSOR.format("psycopg2", "url"),
    "pg8000": _CURSOR.format("pg8000", "**login"),
    "asyncpg": "import asyncpg\n" + _ASYNC.format("await (await asyncpg.connect(url)).close()"),
    "mysqlclient": _CURSOR.format("MySQLdb", "**login"),
    "pymysql": _CURSOR.format("pymysql", "**login"),
    "mysql-connector-python": "import mysql.connector\nmysql.connector.connect(**login).ping()",
    "aiomysql": "import aiomysql\n" + _ASYNC.format("(await aiomysql.connect(**login)).close()"),
    "pymongo": "import pymongo\npymongo.MongoClient(url).get_database().notes.find_one()",
    "flask-pymongo": "import flask, flask_pymongo\n"
    "flask_pymongo.PyMongo(flask.Flask('app'), url).db.notes.find_one()",
    "motor": "from motor.motor_asyncio import AsyncIOMotorClient\n"
    + _ASYNC.format("await AsyncIOMotorClient(url).get_database().notes.find_one()"),
    "mongoengine": "import mongoengine\nmongoengine.connect(host=url)\n"
    "mongoengine.get_db().notes.find_one()",
    "redis": "import redis\nredis.from_url(url).get('a')",
    "django-redis": "from django.conf import settings\nsettings.configure()\n"
    "from django_redis.cache import RedisCache\nRedisCache(url, {}).get('a')",
    "rq": "import redis, rq\nrq.Queue(connection=redis.from_url(url)).count",
    "django-rq": "import django\nfrom django.conf import settings\n"
    "settings.configure(RQ_QUEUES={'default': {'URL': url}})\ndjango.setup()\n"
    "import django_rq\ndjango_rq.get_queue().count",
}
_NODE_START = """const url =
  process.env.DATABASE_URL || process.env.MONGODB_URI || process.env.REDIS_URL;
const end = (error) => { if (error) console.error(error); process.exit(error ? 1 : 0); };
"""
_PATIENT_URL = "url + '&connectTimeout=9000'"  # mariadb's own second is short on a busy machine
_SEQUELIZE = "new (require('sequelize'))(url).query('select 1')"
_KNEX = "require('knex')({{client: '{}', connection: url}}).raw('select 1')"
_TYPEORM = "new (require('typeorm').DataSource)({{type: '{}', url, {}}}).initialize()"
_DRIZZLE = "import('drizzle-orm/{}').then(orm => orm.drizzle(url).execute('select 1'))"
_PRISMA = (
    "new (require('@prisma/adapter-{}').{})({}).connect()"
    ".then(db => db.queryRaw({{sql: 'select 1', args: [], argTypes: []}}))"
)
_NODE_CLIENTS = {
    "pg": "new (require('pg').Pool)({connectionString: url}).query('select 1')",
    "pg-promise": "require('pg-promise')()(url).one('select 1')",
    "pg-boss": "import('pg-boss').then(({PgBoss}) => new PgBoss(url).start())",
    "postgres": "import('postgres').then(driver => driver.default(url)`select 1`)",
    "sequelize pg": _SEQUELIZE,
    "sequelize mysql2": _SEQUELIZE,
    "sequelize mariadb": _SEQUELIZE.replace("url", _PATIENT_URL),
    "knex pg": _KNEX.format("pg"),
    "knex mysql2": _KNEX.format("mysql2"),
    "typeorm pg": _TYPEORM.format("postgres", ""),
    "typeorm mysql2": _TYPEORM.format("mysql", "extra: {allowPublicKeyRetrieval: true}"),
    "drizzle-orm pg": _DRIZZLE.format("node-postgres"),
    "drizzle-orm postgres": _DRIZZLE.format("postgres-js"),
    "drizzle-orm mysql2": _DRIZZLE.format("mysql2"),
    "prisma": _PRISMA.format("pg", "PrismaPg", "{connectionString: url}"),
    "prisma @prisma/adapter-mariadb": _PRISMA.format("mariadb", "PrismaMariaDb", _PATIENT_URL),
    "mysql2": "require('mysql2/promise').createConnection(url)",
    "mariadb": f"import('mariadb').then(driver => driver.createConnection({_PATIENT_URL}))",
    "mongodb": "new (require('mongodb').MongoClient)(url).db().collection('notes').findOne()",
    "mongoose": "require('mongoose').connect(url).then(m => m.connection.listCollections())",
    "redis": "require('redis').createClient({url}).connect().then(client => client.get('a'))",
    "ioredis": "new (require('ioredis').Redis)(url).get('a')",
    "bull": "new (require('bull'))('jobs', url).count()",
    "bullmq": "new (require('bullmq').Queue)('jobs', {connection: {url}}).count()",
}


def render_client(language: str, packages: str) -> tuple[str, str]:
    """Return the name and the code of a program that fails unless it can log in."""
    if language == "python":
        return "app.py", f"{_PYTHON_START}{_PYTHON_CLIENTS[packages]}\n"
    return "index.js", f"{_NODE_START}{_NODE_CLIENTS[packages]}.then(() => end(), end);\n"


class App(NamedTuple):
    """An app's files, the shell command that queues its jobs, and the files that they create."""

    files: Mapping[str, str]
    send: str = ""
    results: tuple[str, ...] = ("plain", "delayed", "named")


def _create_django(settings: str, files: Mapping[str, str]) -> dict[str, str]:
    return {
        "manage.py": "import os\nfrom django.core.management import execute_from_command_line\n"
        "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'settings')\nexecute_from_command_line()",
        "settings.py": "import os, dj_database_url\nSECRET_KEY = 'a'\n"
        f"DATABASES = {{'default': dj_database_url.config()}}\n{settings}\n",
        **files,
    }


def _create_rails(requires: str, files: Mapping[str, str]) -> dict[str, str]:
    return {
        "bin/rails": "APP_PATH = File.expand_path('../config/application', __dir__)\n"
        "require 'rails/commands'\n",
        "Rakefile": "require_relative 'config/application'\nRails.application.load_tasks\n",
        "config.ru": "",
        "config/application.rb": "require 'logger'\nrequire 'rails'\n"
        f"require 'active_record/railtie'\n{requires}\n"
        "class Shop < Rails::Application\n  config.eager_load = false\nend\n",
        "config/environment.rb": "require_relative 'application'\nRails.application.initialize!\n",
        "config/database.yml": "production: {}\n",
        **files,
    }


_TOUCH = "def touch(name):\n    open(name, 'w').close()\n"
_CELERY = f"""import os
from celery import Celery
app = Celery("tasks")
@app.task
{_TOUCH}"""
_SEND = "python -c 'import tasks; tasks.send()'"
_DJANGO_SEND = "python manage.py shell -c 'import tasks; tasks.send()'"
_RAILS_SEND = 'bundle exec ruby -e \'require "./config/environment"; require "./send"\''
_ALEMBIC_REVISION = """import sqlalchemy
from alembic import op
revision = "1"
down_revision = None
def upgrade():
    op.create_table("notes", sqlalchemy.Column("id", sqlalchemy.Integer))
"""
_ALEMBIC_RUN = """with engine.begin() as connection:
    context.configure(connection=connection)
    context.run_migrations()
"""
APPS = {
    "celery": App(
        {
            "tasks.py": f"{_CELERY}def send():\n    touch.delay('plain')\n"
            "    touch.apply_async(['delayed'], countdown=1)\n"
        },
        _SEND,
        ("plain", "delayed"),
    ),
    "celery beat": App(
        {
            "tasks.py": f"{_CELERY}from celery.schedules import crontab\n"
            "app.conf.beat_schedule = {'a': {'task': 'tasks.touch', 'args': ['scheduled'],"
            " 'schedule': crontab()}}\n"
        },
        "true",
        ("scheduled",),
    ),
    "rq": App(
        {
            "tasks.py": f"""import datetime, os, redis
from rq import Queue
{_TOUCH}def send():
    server = redis.from_url(os.environ["REDIS_URL"])
    Queue(connection=server).enqueue(touch, "plain")
    Queue(connection=server).enqueue_in(datetime.timedelta(seconds=1), touch, "delayed")
    Queue("mail", connection=server).enqueue(touch, "named")
"""
        },
        _SEND,
    ),
    "django-rq": App(
        _create_django(
            "INSTALLED_APPS = ['django_rq']\n"
            "RQ_QUEUES = {'default': {'URL': os.environ['REDIS_URL']}}",
            {
                "tasks.py": f"""import datetime, django_rq
{_TOUCH}def send():
    django_rq.get_queue().enqueue(touch, "plain")
    django_rq.get_queue().enqueue_in(datetime.timedelta(seconds=1), touch, "delayed")
"""
            },
        ),
        _DJANGO_SEND,
        ("plain", "delayed"),
    ),
    "django-tasks-db": App(
        _create_django(
            "INSTALLED_APPS = ['django_tasks_db']\nTASKS = {'default': {"
            "'BACKEND': 'django_tasks_db.DatabaseBackend', 'QUEUES': ['default', 'mail']}}",
            {
                "tasks.py": f"""import datetime
from django.utils import timezone
from django_tasks import task
@task()
{_TOUCH}def send():
    touch.enqueue("plain")
    touch.using(run_after=timezone.now() + datetime.timedelta(seconds=1)).enqueue("delayed")
    touch.using(queue_name="mail").enqueue("named")
"""
            },
        ),
        _DJANGO_SEND,
    ),
    "sidekiq": App(
        _create_rails(
            "",
            {
                "config/application.rb": "require 'logger'\nrequire 'rails'\nrequire 'sidekiq'\n"
                "class Shop < Rails::Application\n  config.eager_load = false\nend\n"
                "class Touch\n  include Sidekiq::Worker\n"
                "  def perform(name) = File.write(name, '')\nend\n",
                "config/sidekiq.yml": ":queues: [default, mail]\n",
                "send.rb": "Touch.perform_async('plain')\nTouch.perform_in(1, 'delayed')\n"
                "Touch.set(queue: 'mail').perform_async('named')\n",
            },
        ),
        _RAILS_SEND,
    ),
    "delayed_job_active_record": App(
        _create_rails(
            "require 'delayed_job_active_record'",
            {
                "db/migrate/1_create_jobs.rb": """class CreateJobs < ActiveRecord::Migration[6.1]
  def change
    create_table(:delayed_jobs) do |table|
      table.integer :priority, :attempts, default: 0
      table.text :handler, :last_error, :locked_by, :queue
      table.datetime :run_at, :locked_at, :failed_at
    end
  end
end
""",
                "send.rb": "File.delay.write('plain', '')\n"
                "File.delay(run_at: Time.now + 1).write('delayed', '')\n"
                "File.delay(queue: 'mail').write('named', '')\n",
            },
        ),
        _RAILS_SEND,
    ),
    "django": App(
        _create_django(
            "INSTALLED_APPS = ['shop']",
            {
                "shop/__init__.py": "",
                "shop/models.py": "",
                "shop/migrations/__init__.py": "",
                "shop/migrations/0001_notes.py": "from django.db import migrations\n"
                "class Migration(migrations.Migration):\n"
                "    operations = [migrations.RunSQL('create table notes (id int)')]\n",
            },
        )
    ),
    "alembic": App(
        {
            "alembic.ini": "[alembic]\nscript_location = migrations\n",
            "migrations/env.py": "import os, sqlalchemy\nfrom alembic import context\n"
            f"engine = sqlalchemy.create_engine(os.environ['DATABASE_URL'])\n{_ALEMBIC_RUN}",
            "migrations/versions/1.py": _ALEMBIC_REVISION,
        }
    ),
    "flask-migrate": App(
        {
            "app.py": "import os, flask_migrate, flask_sqlalchemy\nfrom flask import Flask\n"
            "app = Flask(__name__)\n"
            "app.config['SQLALCHEMY_DATABASE_URI'] = os.environ['DATABASE_URL']\n"
            "flask_migrate.Migrate(app, flask_sqlalchemy.SQLAlchemy(app))\n",
            "migrations/alembic.ini": "[alembic]\n",
            "migrations/env.py": "from alembic import context\nfrom flask import current_app\n"
            f"engine = current_app.extensions['migrate'].db.engine\n{_ALEMBIC_RUN}",
            "migrations/versions/1.py": _ALEMBIC_REVISION,
        }
    ),
    # Prisma downloads its native engines from its own site. This selects their WebAssembly build,
    # whose adapter must read the catalogue's types `char` and `name` as `text`.
    "prisma": App(
        {
            "prisma.config.js": "const {PrismaPg} = require('@prisma/adapter-pg');\n"
            "const result = require('pg').Result.prototype, addFields = result.addFields;\n"
            "result.addFields = function (fields) {\n"
            "  for (const field of fields) if ([18, 19].includes(field.dataTypeID))\n"
            "    field.dataTypeID = 25;\n"
            "  addFields.call(this, fields);\n};\n"
            "module.exports = {experimental: {adapter: true}, engine: 'js', adapter: async () =>\n"
            "  new PrismaPg({connectionString: process.env.DATABASE_URL})};\n",
            "prisma/migrations/1_notes/migration.sql": "create table notes (id int);\n",
        }
    ),
    "drizzle-kit": App(
        {
            "drizzle.config.js": "const url = process.env.DATABASE_URL;\n"
            "module.exports = {dialect: url.split(':')[0], dbCredentials: {url}};\n",
            "drizzle/1.sql": "create table notes (id int);\n",
            "drizzle/meta/_journal.json": '{"entries": [{"idx": 0, "when": 1, "tag": "1"}]}',
        }
    ),
    "rails": App(
        _create_rails(
            "",
            {
                "db/migrate/1_create_notes.rb": "class CreateNotes < ActiveRecord::Migration[6.1]\n"
                "  def change = create_table(:notes)\nend\n"
            },
        )
    ),
}
