"""Handlers that plan, start, follow, cancel and list deploys."""

from reconciler.api.server.handlers.deploys import data_rollbacks, history, plans, start

CALLS = (*start.CALLS, *history.CALLS, *plans.CALLS, *data_rollbacks.CALLS)
