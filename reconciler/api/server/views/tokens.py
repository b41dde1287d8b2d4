"""Describe a token for the API, without its secret value."""

from __future__ import annotations

from msgspec import UNSET, UnsetType
from msgspec.structs import asdict

from reconciler.api.server import responses
from reconciler.api.types.tokens import AccessRuleRow, GrantRow, TokenRow
from reconciler.fsm.grant_scope import describe_grants
from reconciler.fsm.state_records import AccessRule, Grant, Token
from reconciler.fsm.token_scopes import get_given_limits


def build_token_row(token: Token) -> TokenRow:
    return TokenRow(
        id=token.id,
        role=token.role,
        services=get_given_limits(token).services,
        created_at=responses.format_optional_timestamp(token.at_ms),
        uses=token.uses,
        used=len(token.joined),
        expires_at=responses.format_optional_timestamp(token.expires_ms),
        name=token.name or UNSET,
        last_used=responses.format_optional_timestamp(token.used_ms),
        without=token.without or UNSET,
        set_secrets=token.sets_secrets or UNSET,
        project=get_given_limits(token).project or UNSET,
        issuer=token.issuer or UNSET,
        created_by=token.creator_name or UNSET,
        grants=build_grant_rows(token),
        reads_everything=token.has_read_role or UNSET,
    )


def build_grant_rows(token: Token) -> tuple[GrantRow, ...] | UnsetType:
    return tuple(map(_build_grant_row, get_given_limits(token).grants)) or UNSET


def build_access_rule_row(rule: AccessRule) -> AccessRuleRow:
    return AccessRuleRow(groups=rule.groups, **asdict(_build_grant_row(rule.grant)))


def _build_grant_row(grant: Grant) -> GrantRow:
    return GrantRow(
        rule=grant.rule,
        projects=grant.projects,
        environments=grant.environments,
        no_exec=grant.no_exec,
        approve=grant.approves,
        description=describe_grants([grant]),
    )
