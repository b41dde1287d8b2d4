"""Define a release, and answer every question about releases. Pure.

A release is everything that a source had deployed at one time: the commit, its variables, and the
version of each service, task and declared secret. It is derived from the deploy records. A commit
or a hotfix makes one. A scaling or a single service's rollback is a difference from the live one.

| question | module |
|---|---|
| Which releases are there? | `history`, with `versions`, `failures` and `watch_tracker` |
| What is a source's status, and which commit is live? | `status` |
| Which commit may be deployed next? | `next_commit`, `promotion` |
| Can a commit still be released after later ones have passed? | `tested_commits` |
| Has a commit passed its watch? | `watch_results`, with `watch_scope` and `hotfix_overlaps` |
| Which versions have never passed a watch? | `unproven_deploys` |
| Does a newer commit wait for a watch? | `busy_branch` |
| What has become of a commit that is not live? | `commit_progress` |
| What has changed in the cluster? | `change_history` |
| What runs, and how does it differ from git? | `running` |
| Why is a commit not deployed, and what frees it? | `obstacles`, with `sync_requests` |
| How does an obstacle appear to users? | `obstacle_effects`, `running_deploys` |
| What does `mill git release` do, and when is it advised? | `release_steps`, `release_advice` |
| What follows from a cancel? | `cancellations`, `cancel_holds` |
| Is a failed commit retried, or a failed rebuild reported? | `delayed_retry`, `failed_rebuilds` |
| Which hotfixes run, and what ends them? | `hotfixes`, `hotfix_changes`, `hotfix_outcome` |
| Where does a rollback go, and what must be kept for it? | `rollback_targets`, `retention` |
| Which revisions have the same containers, and which were rejected? | `container_versions` |
| Has any part of a commit been rolled back before? | `rolled_back` |
| Which services roll forward to the version that was rolled back? | `roll_forwards` |
| Which services have kept a new image, because the old one did not start? | `kept_images` |
| When are two workloads the same? | the list in `plan.same_version` |
| How do two versions differ? | `version_differences` |
| Which image does a workload get, and why? | `image_choice`, with `recorded_digests` |
| Does a manual deploy take the image that was pushed to a tag? | `pushed_tags` |
| Which pinned images have a new tag with the old digest? | `retagged_images` |
| Which images predate a rebuild, and what must it leave? | `image_rebuilds`, `same_code` |
| Which rebuild has failed since the last successful deploy? | `failed_rebuilds` |
| Which migrations stay applied? | `migrations` |
| What is lost with a source that is removed? | `source_removal` |
| How did the last attempt at a commit end? | `commit_deploys` |
| What should the operator do next? | `next_step` |

The API, alarms, the CLI and the web UI only display these answers. `apply` must not call this
package, so that the answers can improve while nodes of two versions compute the same state.
"""
