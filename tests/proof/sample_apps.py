"""Small applications that count requests to /visit in SQLite, as files by path.

Each responds with the content of version.txt and the count, and keeps its database in the place
that is usual for its framework.
"""

from __future__ import annotations

_DJANGO = {
    ".python-version": "3.15\n",
    "requirements.txt": "Django>=6.1,<6.2\n",
    "manage.py": """import os, sys
from django.core.management import execute_from_command_line
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "counter.settings")
execute_from_command_line(sys.argv)
""",
    "counter/__init__.py": "",
    "counter/settings.py": """import os
from pathlib import Path
BASE_DIR = Path(__file__).resolve().parent.parent
SECRET_KEY = os.environ["DJANGO_SECRET_KEY"]
ALLOWED_HOSTS = os.environ.get("DJANGO_HOSTS", "").split(",")
INSTALLED_APPS = ["django.contrib.sessions", "django.contrib.staticfiles"]
ROOT_URLCONF = "counter.urls"
STATIC_URL = "/static/"
STATIC_ROOT = BASE_DIR / "staticfiles"
DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "db.sqlite3"}}
""",
    "counter/wsgi.py": """import os
from django.core.wsgi import get_wsgi_application
os.environ.setdefault("DJANGO_SETTINGS_MODULE", "counter.settings")
application = get_wsgi_application()
""",
    "counter/urls.py": """from django.contrib.sessions.backends.db import SessionStore
from django.contrib.sessions.models import Session
from django.http import HttpResponse
from django.urls import path

def visit(request):
    SessionStore().create()
    return HttpResponse(f"{open('version.txt').read()} {Session.objects.count()}")

urlpatterns = [path("visit", visit)]
""",
}

_NODEJS = {
    ".nvmrc": "26\n",
    ".env.example": "DATABASE_FILE=./visits.db\n",
    "package.json": '{"dependencies": {"node-sqlite3-wasm": "0.8.30"}}\n',
    "Procfile": "release: node schema.js\nweb: test -d /app && LABEL=visits node server.js\n",
    "database.js": """const { Database } = require("node-sqlite3-wasm");
module.exports = new Database(process.env.DATABASE_FILE);
""",
    "schema.js": 'require("./database").exec("create table if not exists visits (label)");\n',
    "server.js": """const database = require("./database");
const version = require("fs").readFileSync("version.txt");
require("http").createServer((request, response) => {
  if (request.url !== "/visit") return response.writeHead(404).end();
  database.run("insert into visits values (?)", process.env.LABEL);
  response.end(`${version} ${database.get("select count(label) as n from visits").n}`);
}).listen(process.env.PORT);
""",
}

_GO = {
    ".tool-versions": "golang 1.19.8\n",
    "go.mod": "module counter\n\ngo 1.19\n\nrequire github.com/mattn/go-sqlite3 v1.14.22\n",
    "go.sum": (
        "github.com/mattn/go-sqlite3 v1.14.22 "
        "h1:2gZY6PC6kBnID23Tichd1K+Z0oS6nE/XwU+Vz/5o4kU=\n"
        "github.com/mattn/go-sqlite3 v1.14.22/go.mod "
        "h1:Uh1q+B4BYcTPb+yiD3kU8Ct7aC0hY9fxUwlHK0RXw+Y=\n"
    ),
    "cmd/server/main.go": """package main

import (
	"database/sql"
	"fmt"
	"log"
	"net/http"
	"os"

	_ "github.com/mattn/go-sqlite3"
)

func main() {
	db, _ := sql.Open("sqlite3", "./visits.db?_journal_mode=WAL")
	if _, err := db.Exec("create table if not exists visits (n)"); err != nil {
		log.Fatal(err)
	}
	http.HandleFunc("/visit", func(w http.ResponseWriter, r *http.Request) {
		version, _ := os.ReadFile("version.txt")
		count := 0
		db.Exec("insert into visits values (1)")
		db.QueryRow("select count(*) from visits").Scan(&count)
		fmt.Fprintf(w, "%s %d", version, count)
	})
	log.Fatal(http.ListenAndServe(":9090", nil))
}
""",
}

_RAILS = {
    ".ruby-version": "3.1.2\n",
    # Without a source, Bundler uses the gems of the base image.
    "Gemfile": 'gem "rails"\ngem "sqlite3"\ngem "puma"\n',
    "Rakefile": 'require_relative "config/application"\nRails.application.load_tasks\n',
    "bin/rails": """#!/usr/bin/env ruby
APP_PATH = File.expand_path("../config/application", __dir__)
require "bundler/setup"
require "rails/commands"
""",
    "config.ru": 'require_relative "config/environment"\nrun Rails.application\n',
    "config/application.rb": """require "rails"
require "active_record/railtie"
require "action_controller/railtie"

module Counter
  class Application < Rails::Application
    config.load_defaults 6.1
    config.eager_load = true
    config.logger = Logger.new($stdout)
  end
end
""",
    "config/environment.rb": 'require_relative "application"\nRails.application.initialize!\n',
    "config/database.yml": """production:
  adapter: sqlite3
  database: storage/production.sqlite3
""",
    "config/routes.rb": 'Rails.application.routes.draw { get "visit" => "visits#create" }\n',
    "app/models/visit.rb": "class Visit < ActiveRecord::Base\nend\n",
    "app/controllers/visits_controller.rb": """class VisitsController < ActionController::Base
  def create
    Visit.create!
    render plain: "#{File.read("version.txt")} #{Visit.count}"
  end
end
""",
    "db/migrate/1_create_visits.rb": """class CreateVisits < ActiveRecord::Migration[6.1]
  def change
    create_table :visits
  end
end
""",
}

SAMPLE_APPS = {"django": _DJANGO, "nodejs": _NODEJS, "go": _GO, "rails": _RAILS}
