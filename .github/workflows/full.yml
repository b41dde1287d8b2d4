# Runs all tests, including those with real containers. This workflow has not run on a forge yet.
name: full
on: workflow_dispatch
permissions:
  contents: read
jobs:
  full:
    # A disposable virtual machine, not a container: the tests need root, cgroups and network namespaces.
    # They support Debian 12 and 13, which GitHub does not host, so register a runner with this label.
    runs-on: ${{ vars.DEBIAN_VM_RUNNER || 'debian-vm' }}
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests run earlier releases from the history
          persist-credentials: false
      - name: Trust the checkout, which belongs to the runner's user
        run: sudo git config --system --add safe.directory "$PWD"
      - run: sudo env CI=true bash .ci/run
