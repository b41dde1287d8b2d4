"""Validate, authorize and queue a deploy before anything is written to the Raft log.

Runs on the leader. Start with `DeployAdmission._run_stages` in `deploy_admission.py`.

| question | module |
|---|---|
| When does a request get its turn? | `deploy_operations`, `predeploy_builds` |
| Which stages does it pass? | `deploy_admission`, `stage_types` |
| Which commands start its deploy? | `deploy_commands` |
| **1. What does it want to run?** | `read_stage`, `change_requests` |
| What does its manifest say? | `manifest_parser_pool`, `git_reference_values` |
| Which secrets does it set? | `declared_secrets`, `sops_decryption` |
| To which stack does it belong? | `stack_identity`, `projects`, `renamed_stacks` |
| What differs in an environment? | `environments`, `environment_adoption`, `shared_forward_auth` |
| Does it still lead to production? | `production_host_warnings` |
| Which previews must make room? | `preview_removal` |
| What does a rollback request mean? | `rollbacks`, `ambiguous_rollbacks`, `data_rollbacks` |
| Should the rollback keep its routes? | `rollback_route_advice`, `rollback_access` |
| **2. May the caller do that?** | `authorize_stage`, `authorization`, `log_exports` |
| What may a limited caller use? | `token_scope`, `source_resources`, `image_rights` |
| Which of its grants apply? | `grant_narrowing` |
| Does it bypass a source's gates? | `source_protection`, `protected_resources` |
| **3. Which images does it get?** | `resolve_stage`, `image_selection` |
| What does a tag name now? | `image_resolver`, `moved_images`, `pinned_tags` |
| Must an image be built? | `unchanged_builds`, `image_promotion`, `rebuild_decisions` |
| Which manual changes stay? | `kept_changes` |
| Are its references, ports and certificates usable? | `manifest_checks` |
| **4. What changes?** | `plan_stage` |
| Would a service lose its data? | `unsafe_deploys` |
| May a commit be deployed? | `git_commit_safety_checks`, `cancelled_changes` |
| Would a commit undo a hotfix? | `hotfix_protection`, `hotfix_comparison`, `hotfix_commits` |
| What does a hotfix change? | `hotfix_recording`, `hotfix_review`, `hotfix_variables` |
"""
