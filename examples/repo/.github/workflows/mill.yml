# Checks each pull request, and each commit on main for `mill git gate prod --checks manifests`.
# Works unchanged on GitHub, Gitea and Forgejo.
name: mill
on:
  pull_request:
  push:
    branches: [main]
jobs:
  manifests:
    runs-on: ubuntu-latest
    steps:
      - uses: actions/checkout@v4
      - run: pip install git+https://git.example.com/team/mill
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
