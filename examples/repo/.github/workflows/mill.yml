# Checks each pull request, and each commit on main for `mill git gate prod --checks manifests`.
# For GitHub, Gitea and Forgejo. The container supplies what their runners may lack: apt, and the Node.js
# that actions need. uv fetches Python 3.15. If an old runner rejects `node24`, use actions/checkout@v4.
name: mill
on:
  pull_request:
  push:
    branches: [main]
jobs:
  manifests:
    runs-on: ubuntu-latest
    container: node:26-bookworm
    steps:
      - uses: actions/checkout@v5
      - name: Install mill
        run: |
          apt-get update -qq && apt-get install -y -qq python3-venv
          python3 -m venv /opt/uv && /opt/uv/bin/pip install uv
          UV_TOOL_BIN_DIR=/usr/local/bin /opt/uv/bin/uv tool install --python 3.15 git+https://git.example.com/team/mill
      - name: Validate manifests
        run: mill validate -f . && mill fmt --check .
      # Show the plan, if the runner can reach the cluster. The token needs only the `read` role:
      # mill token create --name ci --role read
      - name: Plan changes
        if: github.event_name == 'pull_request' && vars.MILL_ADDRESS != ''
        env:
          MILL_ADDRESS: ${{ vars.MILL_ADDRESS }}
          MILL_CA: ${{ vars.MILL_CA }}
          MILL_TOKEN: ${{ secrets.MILL_TOKEN }}
          BRANCH: ${{ github.head_ref }}
        shell: bash
        # Add --post to report the summary on the commit, if the source has a --forge-token.
        run: mill plan --source prod --branch "$BRANCH" | tee -a "$GITHUB_STEP_SUMMARY"
