"""Compute a deploy plan from specs and state, and the leader's other decisions. Pure.

Runs on the leader. Start with `deploy_plan.py`. The package `releases` answers the questions about
sources and their commits, `access` those about routes and tokens, and `cluster_file` compares the
cluster's own settings.

The package `data` decides which data a deploy can change or lose, and `watch` how a deploy is
judged after its switch.

| question | module |
|---|---|
| What does a deploy do? | `deploy_plan`, and `plan_json` for the API |
| What changes? | `diff`, `tasks`, `declared_secrets`, `log_exports`, `cpu_origin` |
| Which version of a secret does a container get? | `rejected_secrets` |
| What must a user confirm? | `confirmations` |
| When are two workloads the same? | `same_version` |
| What changes in a plan after its builds? | `skip_unchanged_images`, `drain_during_build` |
| Which commits does a plan show? | `git_commit_annotations`, `obstacle_json` |
| Who gets a name that two owners want? | `preview_names`, `project_names` |
| Which sources form a pipeline? | `pipelines` |
| On which node does a replica run? | `placement`, `capacity`, `volumes`, `drain` |
| What would fit after a node's failure, a drain or a scaling? | `placement_forecasts` |
| What is reserved or locked? | `resource_reservations` |
| What is wrong with a placement? | `placement_constraints`, `replica_spread` |
| In which order are replicas replaced? | `rollout_strategy`, `stop_first`, `worker_order` |
| How long must new replicas stay healthy? | `bake` |
| What waits for what? | `dependency_order` |
| How long may a start or a stop take? | `first_starts`, `alloc_stops` |
| Does a replica serve, and how is it probed? | `serving`, `probe_hosts`, `lingering` |
| When is a replica restarted? | `restart_policy` |
| Why has a workload failed? | `needed_services`, `missing_containers`, `failing_worker_advice` |
| Does a service fail requests? | `http_error_episodes`, `service_traffic` |
| What fails a watch? | `error_rate_rollback`, `worker_failures`, `stateful_services` |
| Which request compares two versions, and whom does it reach? | `route_requests`, `staged_calls` |
| What does a source's rollback deploy? | `rollback` |
| What else does a rollback change? | `rollback_effects` |
| How is a spec stored, or exported? | `spec_commands`, `manifest_export` |
| How is a damaged hosted repository replaced? | `repository_repair` |
| How does a lost cluster return? | `cluster_rebuild`, `volume_recovery`, `restore_placement` |
| Which DNS records must follow a move? | `public_hosts` |
| Is a service in maintenance mode? | `maintenance` |
| Which warnings are shown as one? | `merged_warnings` |
| What has happened lately, as during a watch? | `recent_events` |
| Of which kind is a stored text? | `warning_labels`, `stored_reasons` |
"""
