"""Decide who may reach a route, and what a limited token or source may use. Pure.

| question | module |
|---|---|
| Which rule applies to a host and a path? | `route_rules` |
| Does a deploy leave a protected path open on another host? | `open_paths` |
| Does a route redirect to HTTPS? | `plain_http` |
| Which rules does a rollback keep? | `kept_rules`, with `kept_routes` and `port_allow_lists` |
| Whose logs, values and repositories may a token read? | `log_access` |
| Which values does a limited token not see? | `private_values` |
| Which hosts are meant for others than a limited token? | `reserved_hosts` |
| Which tokens are a user's, and which stay valid? | `user_access`, `remaining_tokens` |

`fsm.token_scopes` says which workloads a token covers.
"""
