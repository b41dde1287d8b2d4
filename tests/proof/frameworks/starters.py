"""Generate each framework's starter with a pinned generator, and add the same handlers to it.

`/form` is a page with a style sheet. Its POST stores a row, queues a job, sets a secure cookie and
redirects to `/state`, which reports those and the client's address. `/fail` raises an exception.
`/slow` reads its body, and is busy until `/state` has reported that. Sites have only pages.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from dataclasses import dataclass, field
from pathlib import Path

from tests.support.conda_programs import require_conda_program

LOCAL_SECRET = "local-secret-value"
STYLE = "body { z-index: 1001 }\n"
"""The next release changes this number, in every file that has it."""
_FORM = '<p>release 1001</p><form method="post"><button>Save</button></form>'
_PAGE = f'<link rel="stylesheet" href="/static/site.css">{_FORM}'


@dataclass(frozen=True)
class Starter:
    """A shell command that generates a project, the files that are added, and a final command."""

    generate: str
    files: Mapping[str, str] = field(default_factory=dict)
    finish: str = ""
    pages: tuple[str, ...] = ("/form",)
    is_site: bool = False
    has_queue: bool = False
    has_hashed_assets: bool = False

    def create(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        run_shell(self.generate, directory)
        for path, text in self.files.items():
            (directory / path).parent.mkdir(parents=True, exist_ok=True)
            (directory / path).write_text(text)
        run_shell(self.finish, directory)


def run_shell(script: str, directory: Path) -> None:
    """Run a script as the project's developer, whose Python packages are in `../packages`."""
    programs = f"{Path(sys.executable).parent}:{require_conda_program('node').parent}"
    env = {
        "PATH": f"{programs}:{os.environ['PATH']}",
        "PYTHONPATH": str(directory.with_name("packages")),
        "PYTHONDONTWRITEBYTECODE": "1",
        "DATABASE_URL": "sqlite://",
        "REDIS_URL": "redis://127.0.0.1",
        "SECRET_KEY": "development",
        "CI": "1",
    }
    subprocess.run(
        ["sh", "-ec", script],
        cwd=directory,
        env=os.environ | env,
        stdin=subprocess.DEVNULL,
        check=True,
    )


def _require(packages: str) -> str:
    return (
        f"printf '%s\\n' {packages} psycopg2-binary==2.9.13 >requirements.txt\n"
        "pip install -q --no-compile --target ../packages -r requirements.txt\n"
    )


_PYTHON_SLOW = """
busy, seen = threading.Event(), threading.Event()

def wait_until_seen():
    busy.set()
    seen.wait(25)
    busy.clear()
    seen.clear()

def is_busy():
    return busy.is_set() and not seen.set()
"""
_DJANGO = Starter(
    _require("Django==6.1.4 celery==5.7.0 redis==8.2.1 packaging==26.4")
    + "python -m django startproject shop .; python manage.py startapp notes",
    {
        "shop/celery.py": """import os
from celery import Celery
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "shop.settings")
app = Celery("shop", broker=os.environ["REDIS_URL"], include=["notes.views"])
""",
        "notes/models.py": """from django.db import models
class Note(models.Model):
    done = models.BooleanField(default=False)
""",
        "notes/static/site.css": STYLE,
        "notes/templates/form.html": _PAGE.replace("<button>", "{% csrf_token %}<button>"),
        "notes/views.py": f"""import threading
from django.http import HttpResponse, JsonResponse
from django.shortcuts import redirect, render
from django.urls import path
from django.views.decorators.csrf import csrf_exempt
from notes.models import Note
from shop.celery import app
{_PYTHON_SLOW}
@app.task
def finish():
    Note.objects.update(done=True)

def form(request):
    if request.method == "GET":
        return render(request, "form.html")
    Note.objects.create()
    finish.delay()
    request.session["saved"] = "yes"
    return redirect(request.build_absolute_uri("/state"))

def state(request):
    return JsonResponse(dict(client=request.META["REMOTE_ADDR"], busy=is_busy(),
        rows=Note.objects.count(), jobs=Note.objects.filter(done=True).count(),
        cookie=request.session.get("saved")))

@csrf_exempt
def slow(request):
    return HttpResponse(len(request.body) or wait_until_seen())

def fail(request):
    raise RuntimeError("planned-failure")  # private-source

urls = [path(view.__name__, view) for view in (form, state, slow, fail)]
""",
    },
    """echo 'INSTALLED_APPS += ["notes"]' >>shop/settings.py
    echo 'from notes.views import urls; urlpatterns += urls' >>shop/urls.py
    python manage.py makemigrations; rm -f db.sqlite3""",
    pages=("/form", "/admin/login/"),
    has_queue=True,
)
_FLASK = Starter(
    _require(
        "Flask==3.1.3 Flask-SQLAlchemy==3.1.1 SQLAlchemy==2.1.11 Flask-Migrate==4.1.0 "
        "gunicorn==21.2.0"  # an old server must start too
    ),
    {
        "static/site.css": STYLE,
        "app.py": f"""import os, threading
from flask import Flask, redirect, request, session, url_for
from flask_migrate import Migrate
from flask_sqlalchemy import SQLAlchemy

app = Flask(__name__)
app.config["SECRET_KEY"] = os.environ["SECRET_KEY"]
app.config["SQLALCHEMY_DATABASE_URI"] = os.environ["DATABASE_URL"]
db = SQLAlchemy(app)
Migrate(app, db)
{_PYTHON_SLOW}
class Note(db.Model):
    id = db.Column(db.Integer, primary_key=True)

@app.route("/form", methods=["GET", "POST"])
def form():
    if request.method == "GET":
        return {_PAGE!r}
    db.session.add(Note())
    db.session.commit()
    session["saved"] = "yes"
    return redirect(url_for("state", _external=True))

@app.get("/state")
def state():
    return dict(client=request.remote_addr, busy=is_busy(), rows=Note.query.count(),
        cookie=session.get("saved"))

@app.post("/slow")
def slow():
    return str(len(request.get_data()) or wait_until_seen())

@app.get("/fail")
def fail():
    raise RuntimeError("planned-failure")  # private-source
""",
    },
    "python -m flask db init; python -m flask db migrate",
)
_FASTAPI = Starter(
    _require("fastapi==0.172.0 SQLAlchemy==2.1.11 alembic==1.21.0 rq==3.1.0")
    + "python -m alembic init migrations",
    {
        "static/site.css": STYLE,
        "migrations/versions/1_notes.py": """from alembic import op
revision = "1"
down_revision = None
def upgrade():
    op.execute("create table notes (done boolean)")
""",
        "main.py": f"""import asyncio, os, threading
from fastapi import FastAPI, Request
from fastapi.responses import HTMLResponse, RedirectResponse
from fastapi.staticfiles import StaticFiles
from redis import Redis
from rq import Queue
from sqlalchemy import create_engine, text

app = FastAPI()
app.mount("/static", StaticFiles(directory="static"))
engine = create_engine(os.environ["DATABASE_URL"])
queue = Queue(connection=Redis.from_url(os.environ["REDIS_URL"]))
{_PYTHON_SLOW}
def count(statement):
    with engine.begin() as connection:
        return connection.execute(text(statement)).rowcount

@app.get("/form")
def form():
    return HTMLResponse({_PAGE!r})

@app.post("/form")
def save(request: Request):
    count("insert into notes values (false)")
    queue.enqueue(count, "update notes set done = true")
    response = RedirectResponse(request.url_for("state"), 303)
    response.set_cookie("saved", "yes", secure=True)
    return response

@app.get("/state")
def state(request: Request):
    return dict(client=request.client.host, busy=is_busy(), rows=count("select * from notes"),
        jobs=count("select * from notes where done"), cookie=request.cookies.get("saved"))

@app.post("/slow")
async def slow(request: Request):
    return len(await request.body()) or await asyncio.to_thread(wait_until_seen)

@app.get("/fail")
def fail():
    raise RuntimeError("planned-failure")  # private-source
""",
    },
    has_queue=True,
)

_WAIT_UNTIL_SEEN = "await new Promise(resolve => globalThis.wake = resolve)"
_IS_BUSY = "!!globalThis.wake && !globalThis.wake()"
_THROW = 'throw new Error("planned-failure") /* private-source */'
_POOL = 'const db = new (require("pg").Pool)({ connectionString: process.env.DATABASE_URL });\n'
_MIGRATION = f'{_POOL}db.query("create table if not exists notes (done bool)").then(() => db.end())'
_ADD_POSTGRES = "npm pkg set dependencies.pg=8.16.3 scripts.migrate='node migrate.js'"
_EXPRESS = Starter(
    "npx -y express-generator@4.16.1 --view=ejs .",
    {
        "public/static/site.css": STYLE,
        "migrate.js": _MIGRATION,
        ".npmrc": f"//packages.invalid/:_authToken={LOCAL_SECRET}\n",
        "worker.js": _POOL
        + """const connection = { url: process.env.REDIS_URL };
new (require("bullmq").Worker)("q", () => db.query("update notes set done = true"), { connection });
""",
        "routes/notes.js": f"""{_POOL}const router = module.exports = require("express").Router();
const queue = new (require("bullmq").Queue)("q", {{connection: {{url: process.env.REDIS_URL}}}});
const count = async statement => (await db.query(statement)).rowCount;
router.get("/form", (req, res) => res.send({_PAGE!r}));
router.post("/form", async (req, res) => {{
  await count("insert into notes values (false)");
  await queue.add("finish", {{}});
  res.cookie("saved", "yes", {{ secure: true }});
  res.redirect(req.protocol + "://" + req.get("host") + "/state");
}});
router.get("/state", async (req, res) => res.json({{
  client: req.ip, busy: {_IS_BUSY}, cookie: req.cookies.saved,
  rows: await count("select * from notes"),
  jobs: await count("select * from notes where done") }}));
router.post("/slow", async (req, res) => res.send(String(
  Buffer.concat(await req.toArray()).length || {_WAIT_UNTIL_SEEN})));
router.get("/fail", () => {{ {_THROW} }});
""",
    },
    f"""{_ADD_POSTGRES} dependencies.bullmq=5.61.0 scripts.worker='node worker.js'
    sed -i '/use.*usersRouter/a app.use(require("./routes/notes"));' app.js""",
    pages=("/form", "/"),
    has_queue=True,
)
_CREATE_NEXT_APP = (
    "npx -y create-next-app@16.4.3 . --js --app --empty --no-tailwind --no-linter --use-npm "
    "--skip-install --disable-git --yes"
)
_SLOW_HANDLER = f"return new Response(String((await request.text()).length || {_WAIT_UNTIL_SEEN}))"
_NEXT_SERVER = Starter(
    _CREATE_NEXT_APP,
    {
        "migrate.js": _MIGRATION,
        "app/form/site.css": STYLE,
        "app/form/page.js": f"""import "./site.css";
import {{ cookies }} from "next/headers";
import {{ redirect }} from "next/navigation";
{_POOL}async function save() {{
  "use server";
  await db.query("insert into notes values (false)");
  (await cookies()).set("saved", "yes", {{ secure: true }});
  redirect("/state");
}}
export default () => <form action={{save}}>release 1001<button>Save</button></form>;
""",
        # Next.js has no client address of its own, so this follows the manual of the ingress.
        "app/state/route.js": f"""{_POOL}export const GET = async request => Response.json({{
  client: request.headers.get("x-real-ip"), busy: {_IS_BUSY},
  cookie: request.cookies.get("saved")?.value,
  rows: (await db.query("select * from notes")).rowCount }});
""",
        "app/slow/route.js": f"export async function POST(request) {{ {_SLOW_HANDLER} }}",
        "app/fail/route.js": f"export function GET(request) {{ if (request.url) {_THROW} }}",
    },
    _ADD_POSTGRES,
    pages=("/form", "/"),
    has_hashed_assets=True,
)
_NEXT_EXPORT = Starter(
    _CREATE_NEXT_APP,
    {
        "next.config.mjs": 'export default { output: "export" };\n',
        "app/about/site.css": STYLE,
        "app/about/page.js": 'import "./site.css"; export default () => <p>release 1001</p>;',
        "app/about/team/page.js": "export default () => <p>Team</p>;",
    },
    pages=("/about", "/about/team", "/"),
    is_site=True,
    has_hashed_assets=True,
)
_DRIZZLE = 'import { db } from "$lib/server/db"; import { task } from "$lib/server/db/schema";\n'
_SVELTEKIT = Starter(
    "npx -y sv@0.17.1 create . --template minimal --no-types --no-install --add "
    "sveltekit-adapter=adapter:node drizzle=database:postgresql+postgresql:postgres.js+docker:no",
    {
        "src/routes/form/site.css": STYLE,
        "src/routes/form/+page.svelte": f'<script>import "./site.css";</script>{_FORM}',
        "src/routes/form/+page.server.js": _DRIZZLE
        + """import { redirect } from "@sveltejs/kit";
export const actions = { default: async ({ cookies, url }) => {
  await db.insert(task).values({ title: "note" });
  cookies.set("saved", "yes", { path: "/" });
  redirect(303, url.origin + "/state");
} };
""",
        "src/routes/state/+server.js": _DRIZZLE
        + f"""export const GET = async event => Response.json({{
  client: event.getClientAddress(), busy: {_IS_BUSY},
  cookie: event.cookies.get("saved"), rows: await db.$count(task) }});
""",
        "src/routes/slow/+server.js": "export async function POST({ request }) "
        f"{{ {_SLOW_HANDLER} }}",
        "src/routes/fail/+server.js": f"export function GET() {{ {_THROW} }}",
    },
    "npm install --no-audit; npm run db:generate; rm -r node_modules",
    pages=("/form", "/"),
    has_hashed_assets=True,
)
_VITE = Starter(
    "npx -y create-vite@9.4.1 . --template vanilla --no-interactive",
    {"src/site.css": STYLE, "src/lazy.js": 'document.body.append("release 1001");\n'},
    """echo 'import "./site.css"; import("./lazy.js");' >>src/main.js""",
    pages=("/users/jane.doe", "/"),
    is_site=True,
    has_hashed_assets=True,
)

# Without a source, Bundler uses the gems of the base image.
_GEMFILE = "printf 'gem \"%s\"\\n' puma pg {} >Gemfile"
_RAILS = Starter(
    """ruby -e 'require "rails/cli"' new . --minimal --skip-bundle --skip-git -qd postgresql""",
    {
        "app/assets/stylesheets/site.css": STYLE,
        "app/models/note.rb": "class Note < ApplicationRecord\nend\n",
        "app/models/finish.rb": """class Finish
  include Sidekiq::Worker
  def perform = Note.update_all(done: true)
end
""",
        "db/migrate/1_create_notes.rb": """class CreateNotes < ActiveRecord::Migration[6.1]
  def change = create_table(:notes) { |table| table.boolean :done }
end
""",
        "config/routes.rb": """Rails.application.routes.draw do
  %w[form state slow fail].each { |name| match name, to: "notes##{name}", via: :all }
end
""",
        "app/views/notes/form.html.erb": "release 1001 <%= button_to('/form') { 'Save' } %>",
        "app/controllers/notes_controller.rb": """class NotesController < ApplicationController
  skip_forgery_protection only: :slow
  SEEN = Queue.new
  def form
    return if request.get?
    Note.create!
    Finish.perform_async
    session[:saved] = "yes"
    redirect_to state_url
  end
  def state = render(json: {client: request.remote_ip, cookie: session[:saved], rows: Note.count,
    jobs: Note.where(done: true).count, busy: SEEN.num_waiting > 0 && !!SEEN.push(0)})
  def slow = render(plain: request.raw_post.size.nonzero? || SEEN.pop)
  def fail = raise("planned-failure") # private-source
end
""",
    },
    _GEMFILE.format("rails sprockets-rails sidekiq"),
    has_queue=True,
    has_hashed_assets=True,
)
_SINATRA = Starter(
    _GEMFILE.format("sinatra"),
    {
        "public/static/site.css": STYLE,
        "config.ru": 'require "./app"\nrun Sinatra::Application\n',
        "app.rb": f"""require "sinatra"
require "json"
require "pg"
SEEN = Queue.new
def count(sql) = PG.connect(ENV.fetch("DATABASE_URL")) {{ |db| db.exec(sql).ntuples }}
count "create table if not exists notes (done bool)"
get("/form") {{ {_PAGE!r} }}
post "/form" do
  count "insert into notes values (false)"
  response.set_cookie "saved", value: "yes", secure: true
  redirect to("/state")
end
get "/state" do
  {{client: request.ip, cookie: request.cookies["saved"], rows: count("select * from notes"),
    busy: SEEN.num_waiting > 0 && !!SEEN.push(0)}}.to_json
end
post("/slow") {{ (request.body.read.size.nonzero? || SEEN.pop).to_s }}
get("/fail") {{ raise "planned-failure" }} # private-source
""",
    },
)

STARTERS = {
    "django": _DJANGO,
    "flask": _FLASK,
    "fastapi": _FASTAPI,
    "express": _EXPRESS,
    "next-server": _NEXT_SERVER,
    "next-export": _NEXT_EXPORT,
    "sveltekit": _SVELTEKIT,
    "vite": _VITE,
    "rails": _RAILS,
    "sinatra": _SINATRA,
}
