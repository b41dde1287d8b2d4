# Gitea and Forgejo also read this directory. Their runner needs the label `ubuntu-latest`.
name: check
on:
  pull_request:
  push:
    branches: [main]
permissions:
  contents: read
jobs:
  check:
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # Debian 12 as root, so that `make unit` can install its programs, with the Node.js that actions need on Gitea and Forgejo.
    container: node:26-bookworm
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases from the history
          persist-credentials: false
      - name: Trust the checkout, which may belong to the runner's user
        run: git config --global --add safe.directory "$PWD"
      - run: make check
      - run: make unit
