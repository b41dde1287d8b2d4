"""`mill new` sets what a framework needs in production, unless the project has its own setting."""

from __future__ import annotations

import ast
import json
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import httpx
import pytest

from reconciler.importers.project.settings_files import is_uploaded
from reconciler.oci.dockerignore import DockerignoreMatcher
from tests.importers.helpers import env_as_text, generate, read_generated_manifest
from tests.importers.scaffold_rules import FakeProjectDirectory
from tests.support.ports import free_port

FLASK = {"requirements.txt": "flask\n", "app.py": "app = Flask(\n    __name__,\n)\n"}
NETWORKS = "10.77.0.0/16,172.31.77.0/24"


def javascript(dependency: str, code: str = "", **scripts: str) -> dict[str, str]:
    package = {"dependencies": {dependency: "1"}, "scripts": scripts}
    return {"package.json": json.dumps(package), "server.js": code}


def generate_env(directory: Path, files: dict[str, str]) -> dict[str, str]:
    """Return the environment of the web process, from its image and its manifest."""
    generate(directory, files)
    image = dict(re.findall(r"(?m)^ENV (\w+)=(\S+)", (directory / "Dockerfile").read_text()))
    return image | env_as_text(read_generated_manifest(directory).services[0])


@pytest.mark.parametrize(
    ("files", "arguments"),
    [
        ({}, "--threads=8"),
        ({"gunicorn.conf.py": "timeout = 60\n"}, "--threads=8"),
        ({"Dockerfile": 'FROM python\nCMD ["gunicorn", "app:app"]\n'}, "--threads=8"),
        ({"Dockerfile": "FROM python\nENV GUNICORN_CMD_ARGS=-w2\nCMD exec gunicorn a\n"}, "-w2"),
        ({"gunicorn.conf.py": "workers = 3\n"}, None),
        ({"Procfile": "web: gunicorn -w4 app:app"}, None),
        ({"Procfile": "web: gunicorn -c python:settings app:app"}, None),
        ({"Procfile": "web: bin/web", "bin/web": "exec gunicorn \\\n -k gevent a"}, None),
    ],
)
def test_gunicorn_gets_threads_unless_the_project_decides(
    files: dict[str, str], arguments: str | None, tmp_path: Path
) -> None:
    assert generate_env(tmp_path, FLASK | files).get("GUNICORN_CMD_ARGS") == arguments
    assert 'SCRIPT_NAME = ""' in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(
    ("server", "file", "pins", "trusted"),
    [
        ("gunicorn", "requirements.txt", "gunicorn==23.0.0", "*"),
        ("uvicorn", "requirements.txt", "uvicorn>=0.20", NETWORKS),
        ("uvicorn", "requirements.txt", "uvicorn[standard]>=0.20,<0.31", "10.77.1.1,"),
        ("uvicorn", "uv.lock", 'name = "uvicorn"\nversion = "0.29.0"', "10.77.1.1,"),
        ("uvicorn", "Pipfile.lock", '"uvicorn": {\n"version": "==0.29.0"}', "10.77.1.1,"),
        ("gunicorn -c x.py", "requirements.txt", "gunicorn\nuvicorn", "10.77.1.1,"),
        ("gunicorn", "requirements.txt", "gunicorn==25.0\nuvicorn", NETWORKS),
    ],
)
def test_server_trusts_the_ingress_in_a_form_that_its_version_accepts(
    server: str, file: str, pins: str, trusted: str, tmp_path: Path
) -> None:
    env = generate_env(tmp_path, {file: pins, "Procfile": f"web: {server} a:app"})
    assert env["FORWARDED_ALLOW_IPS"].startswith(trusted)


@pytest.mark.parametrize(
    ("files", "variable", "value"),
    [
        (javascript("fastify", start="fastify start app.js"), "FASTIFY_TRUST_PROXY_IPS", NETWORKS),
        (javascript("@astrojs/node", start="node entry.mjs"), "HOST", "0.0.0.0"),
        (javascript("@sveltejs/adapter-node"), "ADDRESS_HEADER", "x-real-ip"),
        ({"Gemfile": 'gem "sinatra"', "config.ru": ""}, "RACK_ENV", "production"),
        ({"app.py": "import streamlit"}, "STREAMLIT_CLIENT_SHOW_ERROR_DETAILS", "none"),
    ],
)
def test_framework_gets_its_default(
    files: dict[str, str], variable: str, value: str, tmp_path: Path
) -> None:
    assert generate_env(tmp_path, files)[variable] == value


@pytest.mark.parametrize(
    "files",
    [
        FLASK,
        FLASK | {".dockerignore": "venv\n", ".env.local": "KEY=a\n"},
        javascript("express", "const app = express();\napp.use((err, req, res, next) => {\n});"),
        {"Gemfile": 'gem "sinatra"', "app.rb": 'require "sinatra"\n', "public/a.css": ""},
        {
            "requirements.txt": "django\npsycopg\n",
            "manage.py": '"DJANGO_SETTINGS_MODULE", "a.settings"',
            "a/wsgi.py": "application = get_wsgi_application()\n",
            "a/settings.py": "SECRET_KEY = 'a'\nDEBUG = True\nALLOWED_HOSTS = []\n"
            "INSTALLED_APPS = ['django.contrib.staticfiles']\n",
        },
    ],
)
def test_lines_of_the_todos_resolve_them_without_a_change_to_the_manifest(
    files: dict[str, str], tmp_path: Path
) -> None:
    assert "TODO" in generate(tmp_path, files, "--databases", "--tls")
    before = read_generated_manifest(tmp_path).services
    pattern = r"# Add to (?:the end of )?(\S+?)(?:, after line (\d+))?:\n((?:#   .*\n)+)"
    steps = re.findall(pattern, (tmp_path / "app.mill").read_text())
    for path, number, code in sorted(steps, key=lambda step: -int(step[1] or 0)):
        lines = (tmp_path / path).read_text().splitlines(keepends=True)
        lines.insert(int(number or len(lines)), re.sub("(?m)^#   ", "", code))
        (tmp_path / path).write_text("".join(lines))
        if path.endswith(".py"):
            ast.parse("".join(lines))
    assert "TODO" not in generate(tmp_path, {}, "--databases", "--tls", "--force")
    assert read_generated_manifest(tmp_path).services == before


def test_settings_files_stay_out_of_the_image_and_tracked_ones_are_named(tmp_path: Path) -> None:
    paths = (
        ".env.production",
        "api/.env.staging",
        ".env.local",
        "config/credentials/production.key",
    )
    files = javascript("vite", build="vite build") | dict.fromkeys(paths, "KEY=hunter2\n")
    output = generate(tmp_path, files | {".npmrc": "_authToken=hunter2"})
    assert re.findall(r"the build omits (\S+),", output) == list(paths[:2])
    assert ".npmrc" not in output  # only the stage that builds the site has it
    assert all(map(DockerignoreMatcher((tmp_path / ".dockerignore").read_text()), paths))
    assert "hunter2" not in output + (tmp_path / "app.mill").read_text()


def test_django_is_probed_at_a_real_route_and_not_at_an_example(tmp_path: Path) -> None:
    urls = (
        '"""\npath("", views.home)\n"""\nurlpatterns = [\n    path("admin/", admin.site.urls),\n]'
    )
    generate(tmp_path, {"manage.py": "", "settings.py": "ROOT_URLCONF = 'urls'", "urls.py": urls})
    assert read_generated_manifest(tmp_path).services[0].health.path == "/admin/login/"


@contextmanager
def serve_site(directory: Path, pages: list[str]) -> Iterator[httpx.Client]:
    """Run nginx as a generated Dockerfile configures it. Each page contains its own path."""
    for page in pages:
        (directory / "site" / page).parent.mkdir(parents=True, exist_ok=True)
        (directory / "site" / page).write_text(page)
    command = re.search(r"(?s)RUN (printf.*) > /etc", (directory / "Dockerfile").read_text())[1]
    config = subprocess.check_output(["sh", "-c", command], text=True)
    config = f"include /etc/nginx/mime.types; {config}"
    address = f"127.0.0.1:{free_port()}"
    config = config.replace("listen 80", f"listen {address}")
    config = config.replace("/usr/share/nginx/html", "site")
    for module in ("client_body", "proxy", "fastcgi", "uwsgi", "scgi"):
        config += f"{module}_temp_path temp;"
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid pid; events {{}} http {{ access_log off; {config} }}"
    )
    transport = httpx.HTTPTransport(retries=7)  # of the connection, until nginx listens
    nginx = subprocess.Popen(
        ["/usr/sbin/nginx", "-p", directory, "-c", "nginx.conf", "-e", "stderr"]
    )
    try:
        with httpx.Client(base_url=f"http://{address}", transport=transport, timeout=60) as client:
            yield client
    finally:
        nginx.kill()
        nginx.wait()


@pytest.mark.parametrize(
    ("files", "hashed", "status", "fallback"),
    [
        (javascript("vite", build="vite build"), "assets/index-B_x9a-Qc.js", 200, "index.html"),
        (javascript("astro", build="astro build"), "_astro/a.js", 404, "404.html"),
        (javascript("gatsby", build="gatsby build"), "static/0a1b2c3d4e/a.png", 404, "404.html"),
        ({"index.html": ""}, "main.0a1b2c3d.js", 404, ""),
    ],
)
def test_site_serves_each_page_and_only_hashed_files_stay_cached(
    files: dict[str, str], hashed: str, status: int, fallback: str, tmp_path: Path
) -> None:
    generate(tmp_path, files)
    pages = {
        "/": "index.html",
        "/blog": "blog.html",
        "/blog/a": "blog/a.html",
        "/docs/": "docs/index.html",
    }
    pages["/vue.js/"] = "vue.js/index.html"
    for name in ("assets/my-settings.js", "123e4567-e89b-12d3-a456-42661417400a.png"):
        pages[f"/{name}"] = name
    with serve_site(tmp_path, [*pages.values(), hashed, fallback or "other"]) as client:
        for path, page in pages.items():
            response = client.get(path)
            assert (response.text, response.headers["cache-control"]) == (page, "no-cache")
        assert client.get("/docs?a=1").headers["location"] == "/docs/?a=1"
        assert client.get("/vue.js").headers["location"] == "/vue.js/"
        assert "immutable" in client.get(hashed).headers["cache-control"]
        missing = client.get(str(Path(hashed).with_suffix(".css")))
        assert (missing.status_code, missing.headers["cache-control"]) == (404, "no-cache")
        for path in ("/users/jane.doe", "/assets/"):
            response = client.get(path)
            assert (response.status_code, response.headers["cache-control"]) == (status, "no-cache")
            assert fallback in response.text


def test_site_serves_only_its_own_files_with_types_that_browsers_accept(tmp_path: Path) -> None:
    generate(tmp_path, {"index.html": "", ".dockerignore": ""})
    hidden = [".git/config", "a/.env", "app.mill", "Dockerfile"]
    types = {
        "a.mjs": "text/javascript",
        "a.css": "text/css",
        "a.wasm": "application/wasm",
        "a.webmanifest": "application/manifest+json",
        ".well-known/security.txt": "text/plain",
        "Dockerfile-tips.html": "text/html",
    }
    with serve_site(tmp_path, [*hidden, *types]) as client:
        assert {client.get(path).status_code for path in hidden} == {404}
        assert {path: client.get(path).headers["content-type"] for path in types} == types


def test_site_without_an_index_shows_its_fallback_page_at_the_root(tmp_path: Path) -> None:
    generate(tmp_path, javascript("nuxt", build="nuxt generate"))
    assert "RUN rm -rf /usr/share/nginx/html\n" in (tmp_path / "Dockerfile").read_text()
    with serve_site(tmp_path, ["200.html"]) as client:
        assert client.get("/").raise_for_status().text == "200.html"


@pytest.mark.parametrize(
    "files",
    [
        {"gunicorn.conf.py": "worker_class = 'uvicorn.workers.UvicornWorker'"},
        {"Procfile": "web: gunicorn -c scripts/g.py a", "scripts/g.py": "worker_class = 'x.Y'"},
        {"Procfile": "web: gunicorn -k $WORKER a"},
        {"Procfile": "web: gunicorn -c python:library.settings a"},
        {"Procfile": "web: gunicorn a\nevents: uvicorn b:app"},
        {"Dockerfile": "FROM python\nRUN pip install uvicorn\nCMD exec gunicorn a"},
        {"requirements/web.txt": "uvicorn"},
    ],
)
def test_image_that_may_run_uvicorn_does_not_trust_every_address(
    files: dict[str, str], tmp_path: Path
) -> None:
    assert generate_env(tmp_path, FLASK | files)["FORWARDED_ALLOW_IPS"].startswith("10.77.1.1,")


@pytest.mark.parametrize("rules", ["venv\n", "venv\n!.env\n"])
def test_own_ignore_file_is_kept_and_admits_only_secrets_that_it_names(
    rules: str, tmp_path: Path
) -> None:
    secrets = {".env": "A=b", ".env.production": "A=b", ".npmrc": "_authToken=hunter2"}
    output = generate(tmp_path, FLASK | secrets | {".dockerignore": rules})
    is_omitted = DockerignoreMatcher((tmp_path / "Dockerfile.dockerignore").read_text())
    assert all(map(is_omitted, ("venv", ".env.production", ".npmrc")))
    assert is_omitted(".env") == ("!" not in rules)
    assert "the build omits .env.production" in output
    assert (tmp_path / ".dockerignore").read_text() == rules


def test_file_that_the_ignore_file_admits_is_uploaded_only_if_it_exists() -> None:
    files = {".dockerignore": "!.npmrc\n"}
    assert not is_uploaded(FakeProjectDirectory(files), ".npmrc")
    assert is_uploaded(FakeProjectDirectory(files | {".npmrc": ""}), ".npmrc")


@pytest.mark.parametrize("ignore_file", ["unused", ".gitignore", ".dockerignore"])
def test_registry_token_reaches_only_the_installation(ignore_file: str, tmp_path: Path) -> None:
    files = {".npmrc": "fund=false\n//a/:_authToken=hunter2\n", ignore_file: ".npmrc\n"}
    assert "TODO" not in generate(tmp_path, javascript("a") | files)
    dockerfile = (tmp_path / "Dockerfile").read_text()
    if ignore_file != "unused":
        assert re.findall(r"\.npmrc\S*", dockerfile) == [".npmrc*"]
        return
    _, source, image = dockerfile.split("\nFROM ")
    subprocess.run(["sh", "-c", re.search("RUN (.*)", source)[1]], cwd=tmp_path, check=True)
    assert (tmp_path / ".npmrc").read_text() == "fund=false\n"
    assert set(re.findall(r"COPY (\S+)", image)) == {"--from=source"}
    assert "source=.npmrc,target=/app/.npmrc npm install" in image
    assert not DockerignoreMatcher((tmp_path / ".dockerignore").read_text())(".npmrc")


@pytest.mark.parametrize(
    ("files", "text"),
    [
        (javascript("nuxt"), 'Last-Modified = ""'),
        (javascript("@sveltejs/adapter-node"), 'Last-Modified = ""'),
        (javascript("a", start="react-router-serve ./out/server/a.js"), '"./out/server/a.js"'),
        (javascript("a", start="remix-serve build/index.js"), '"@remix-run/express"'),
        (javascript("hono", "app.use(csrf())"), "x-forwarded-proto"),
        (javascript("vite", build="vite build") | {"vite.config.js": "base: '/a/'"}, "below /a/"),
        ({"Dockerfile": "FROM node\nCOPY . .", ".npmrc": "_authToken=a"}, "the token in .npmrc"),
    ],
)
def test_manifest_covers_a_need_that_no_variable_sets(
    files: dict[str, str], text: str, tmp_path: Path
) -> None:
    generate(tmp_path, files)
    assert read_generated_manifest(tmp_path).services
    assert text in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(("view", "apps"), [("api.urls", ""), ("root", "'rest_framework'")])
def test_root_of_a_django_api_is_not_probed(view: str, apps: str, tmp_path: Path) -> None:
    settings = f"ROOT_URLCONF = 'urls'\nINSTALLED_APPS = [{apps}]"
    generate(tmp_path, {"manage.py": "", "settings.py": settings, "urls.py": f"path('', {view})"})
    assert read_generated_manifest(tmp_path).services[0].health.path == "/.well-known/mill-health"


@pytest.mark.parametrize(
    ("code", "check"),
    [
        ("render(request, 'home.html')", 'path = "/"'),
        ("get_object_or_404(Page, slug='home')", 'path = "/admin/login/"'),
        ("Page.objects.get(slug='home')", 'path = "/admin/login/"'),
        ("raise PermissionDenied", 'path = "/admin/login/"'),
        ("def home(r):\n  return page\n\ndef post(r):\n  raise Http404", 'path = "/"'),
        ("def home(\n  r,\n):\n  pass\n\n  raise Http404", 'path = "/admin/login/"'),
        ("HttpResponse(status=401)", 'status = "200-499"'),
        ("MIDDLEWARE = ['basicauth.middleware.BasicAuthMiddleware']", 'status = "200-499"'),
    ],
)
def test_django_page_that_may_need_data_or_a_password_is_not_probed(
    code: str, check: str, tmp_path: Path
) -> None:
    urls = "urlpatterns = [\n    path('', home),\n    path('admin/', admin.site.urls),\n]"
    settings = "ROOT_URLCONF = 'urls'"
    generate(tmp_path, {"manage.py": "", "settings.py": settings, "urls.py": urls, "a.py": code})
    assert f"  {check}\n" in (tmp_path / "app.mill").read_text()


def test_settings_of_the_project_are_neither_questioned_nor_hidden(tmp_path: Path) -> None:
    files = {
        "manage.py": '"DJANGO_SETTINGS_MODULE", "a.settings.dev"',
        "Dockerfile": "FROM python\nENV DJANGO_SETTINGS_MODULE=a.live\nCMD exec gunicorn a",
        "app.json": '{"env": {"GUNICORN_CMD_ARGS": "--workers=3"}}',
    }
    output = generate(tmp_path, files)
    assert "DJANGO_SETTINGS_MODULE" not in output
    assert "asks for GUNICORN_CMD_ARGS" in output
    assert "--threads" not in (tmp_path / "app.mill").read_text()
