"""Configure the ACME account with which the cluster orders certificates."""

from __future__ import annotations

import ipaddress
import re
from collections.abc import Callable, Collection
from urllib.parse import urlsplit

import msgspec
from msgspec.structs import replace

from reconciler.errors import Unprocessable, redact_url
from reconciler.executor.leader.certificates.dns import ANY_ADDRESS
from reconciler.executor.leader.certificates.errors import AcmeRejectedError, run_in_daemon_thread
from reconciler.executor.requests import ConfigureAcmeRequest
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import decrypt_secret_value, encrypt_with_new_nonce
from reconciler.fsm.state_records import ACCOUNT_KEY_LABEL, AcmeAccount, EncryptedText
from reconciler.ledger.replicated_state import Ledger
from reconciler.net.external_http import ssl_context_for_ca

ACME_DIRECTORY_ALIASES = {
    "letsencrypt": "https://acme-v02.api.letsencrypt.org/directory",
    "letsencrypt-staging": "https://acme-staging-v02.api.letsencrypt.org/directory",
}
"""Maps the short names of certificate authorities to their ACME directory URLs."""

MAX_ADDRESSES = 100
MAX_ROOT_BYTES = 64 * 1024
_EMAIL_RE = re.compile(r"[A-Za-z0-9.!#$&'*+/=^_`{|}~-]{1,64}@[A-Za-z0-9.-]{1,190}")
_SETUP_HINT = "mill certificates set letsencrypt --email YOU@EXAMPLE.COM --agree-tos"


def ca_display_name(directory: str) -> str:
    """Return a certificate authority's short name, or else its host."""
    return next(
        (name for name, url in ACME_DIRECTORY_ALIASES.items() if url == directory),
        urlsplit(directory).netloc,
    )


class CertificateOperations(msgspec.Struct, frozen=True):
    """The API's operations on the ACME account. They run on the leader."""

    ledger: Ledger
    cluster_key: bytes
    random: Callable[[int], bytes]

    async def configure(
        self, settings: ConfigureAcmeRequest, *, is_dry_run: bool = False
    ) -> AcmeAccount:
        """Apply the ACME settings, registering an account if the server has no valid one.

        Raises Unprocessable if a required setting is missing. A dry run contacts no server.
        """
        if (settings.customer is None) != (settings.customer_key is None):
            raise Unprocessable(
                "External Account Binding (EAB) requires both a key ID and a key",
                hint="pass both --eab-kid and --eab-key-file (in the API: customer and "
                "customer_key)",
            )
        old = self.ledger.state.acme
        desired = _merge_account_settings(settings, old)
        if settings.dns_task and settings.dns_task not in self.ledger.state.tasks:
            raise Unprocessable(
                f"DNS challenge task {settings.dns_task[:64]!r} not found",
                hint="leave this setting out until it is deployed; list tasks with: mill tasks",
            )
        if not is_dry_run and old is not None and desired.profile not in ("", old.profile):
            await self._check_new_profile(desired)
        if is_dry_run:
            if not settings.agree and (old is None or old.directory != desired.directory):
                raise Unprocessable(
                    f"{ca_display_name(desired.directory)} requires you to agree to its terms of "
                    "service",
                    hint="read them, then write agree_tos = true",
                )
        elif (
            old is None
            or old.directory != desired.directory
            or settings.customer is not None
            or (settings.agree and not await self._is_account_active(desired))
        ):
            desired = await self._register(desired, settings)
        elif old.contact != desired.contact and not settings.agree:
            await self._update_contact(desired)
        await self.ledger.propose_command(c.SetAcmeAccount(desired))
        return self.ledger.state.acme or desired

    async def _check_new_profile(self, account: AcmeAccount) -> None:
        from reconciler.executor.leader.certificates.acme import AcmeClient

        key = decrypt_secret_value(self.cluster_key, ACCOUNT_KEY_LABEL, account.key)
        client = AcmeClient(account.directory, "", key, account.root)
        directory = await run_in_daemon_thread(client.get_acme_directory)
        _check_profile_exists(account, directory.meta.profiles)

    async def _is_account_active(self, account: AcmeAccount) -> bool:
        """Update the account's contact, and return False if the server no longer accepts the
        account.
        """
        try:
            await self._update_contact(account)
        except AcmeRejectedError as error:
            if error.kind in ("accountDoesNotExist", "unauthorized"):  # deleted or deactivated
                return False
            raise
        return True

    async def _update_contact(self, account: AcmeAccount) -> None:
        from reconciler.executor.leader.certificates.acme import AcmeClient

        key = decrypt_secret_value(self.cluster_key, ACCOUNT_KEY_LABEL, account.key)
        client = AcmeClient(account.directory, account.url, key, account.root)
        await run_in_daemon_thread(lambda: client.update_contact(account.contact))

    async def _register(self, account: AcmeAccount, settings: ConfigureAcmeRequest) -> AcmeAccount:
        from reconciler.executor.leader.certificates.acme import AcmeClient, generate_key_pem

        key = generate_key_pem()
        client = AcmeClient(account.directory, "", key, account.root)
        meta = (await run_in_daemon_thread(client.get_acme_directory)).meta
        name = ca_display_name(account.directory)
        if not settings.agree:
            terms = f": {meta.terms_of_service}" if meta.terms_of_service else ""
            raise Unprocessable(
                f"{name} requires you to agree to its terms of service{terms}",
                hint="read them, then pass --agree-tos",
            )
        if meta.external_account_required and settings.customer is None:
            raise Unprocessable(
                f"{name} requires External Account Binding (EAB)",
                hint="pass the credentials that it issued to you: --eab-kid ID --eab-key-file FILE",
            )
        _check_profile_exists(account, meta.profiles)
        eab_credentials = (
            (settings.customer, settings.customer_key or "")
            if settings.customer is not None
            else None
        )
        url = await run_in_daemon_thread(
            lambda: client.register_account(account.contact, eab_credentials)
        )
        return replace(
            account,
            url=url,
            key=encrypt_with_new_nonce(self.cluster_key, self.random, ACCOUNT_KEY_LABEL, key),
        )


def _check_profile_exists(account: AcmeAccount, profiles: Collection[str]) -> None:
    if account.profile and account.profile not in profiles:
        raise Unprocessable(
            f"certificate authority {ca_display_name(account.directory)} has no profile "
            f"{account.profile!r}",
            hint=f"use one of its profiles: {', '.join(profiles) or 'none'}",
        )


def _merge_account_settings(settings: ConfigureAcmeRequest, old: AcmeAccount | None) -> AcmeAccount:
    """Validate the settings and merge them into the account, leaving its URL and key unchanged."""
    account = old or AcmeAccount(directory="", url="", key=EncryptedText(b"", b""))
    if settings.authority is not None:
        account = replace(account, directory=_resolve_directory_url(settings.authority))
    changes: dict[str, object] = {
        "contact": settings.contact,
        "root": settings.root,
        "profile": settings.profile,
        "dns_task": settings.dns_task,
        "addresses": None if settings.addresses is None else _parse_networks(settings.addresses),
    }
    account = replace(account, **{k: v for k, v in changes.items() if v is not None})
    if not account.directory:
        raise Unprocessable("no certificate authority is configured", hint=_SETUP_HINT)
    if not account.contact:
        raise Unprocessable(
            "a contact email address is required for the ACME account",
            hint="pass --email YOU@EXAMPLE.COM",
        )
    for address in account.contact:
        if not _EMAIL_RE.fullmatch(address):
            raise Unprocessable(
                f"invalid email address: {address[:80]!r}", hint="pass --email YOU@EXAMPLE.COM"
            )
    if account.root:
        _check_root(account.root)
    return account


def _resolve_directory_url(name_or_url: str) -> str:
    url = ACME_DIRECTORY_ALIASES.get(name_or_url, name_or_url)
    try:
        parts = urlsplit(url)
        is_valid = (
            parts.scheme == "https"
            and bool(parts.hostname)
            and parts.port != 0
            and url.isascii()
            and url.isprintable()
            and " " not in url
            and not parts.username
        )
    except ValueError:
        is_valid = False
    if not is_valid:
        raise Unprocessable(
            f"invalid certificate authority: {redact_url(name_or_url)[:80]!r}",
            hint=f"use {', '.join(ACME_DIRECTORY_ALIASES)}, or the https:// URL of an ACME "
            "directory",
        )
    return url


def _parse_networks(addresses: tuple[str, ...]) -> tuple[str, ...]:
    if len(addresses) > MAX_ADDRESSES:
        raise Unprocessable(
            f"cannot save the certificate settings: too many public IP addresses: {len(addresses)}",
            hint=f"give at most {MAX_ADDRESSES}",
        )
    networks = []
    for address in addresses:
        try:
            networks.append(
                ANY_ADDRESS
                if address == "any"
                else str(ipaddress.ip_network(address, strict=False))
            )
        except ValueError:
            raise Unprocessable(
                f"cannot save the certificate settings: invalid address: {address[:60]!r}",
                hint="use an IP address, a CIDR range or `any`",
            ) from None
    return tuple(networks)


def _check_root(pem: str) -> None:
    try:
        if len(pem) > MAX_ROOT_BYTES:
            raise ValueError("the file is too large for a PEM root certificate")
        ssl_context_for_ca(pem)
    except ValueError as error:
        raise Unprocessable(
            f"cannot read the root certificate: {error}",
            hint="use a PEM file that begins with -----BEGIN CERTIFICATE-----",
        ) from None
