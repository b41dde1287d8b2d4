"""The client's named methods for simple calls. A new call needs none: use `Client.call`."""

from __future__ import annotations

from abc import ABC, abstractmethod

from reconciler.api.calls import Call, R
from reconciler.api.calls.alarms import SendTestNotification, SilenceAlarm
from reconciler.api.calls.backups import (
    RestoreClusterFromStore,
    SetBackupStore,
    ShowBackupStore,
    ShowBackupStorePassword,
    UnsetBackupStore,
)
from reconciler.api.calls.certificates import ConfigureAcme, DisableAcme, RenewCertificate
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import CancelDeploy, ListDeploys, ShowDeploy
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.folders import ListHostFolders, RegisterHostFolder, UnregisterHostFolder
from reconciler.api.calls.hotfixes import DiscardHotfix
from reconciler.api.calls.images import ListImages, PruneImages
from reconciler.api.calls.nodes import (
    ConfigureEncryption,
    LabelNode,
    ListNodes,
    RemoveNode,
    UndrainNode,
    UnlabelNode,
)
from reconciler.api.calls.plans import PlanSourceCommit
from reconciler.api.calls.registries import (
    ListRegistries,
    RemoveRegistryMirrors,
    SetRegistryMirrors,
)
from reconciler.api.calls.routes import ListRoutes
from reconciler.api.calls.secrets import AssignSecretToSource, DeleteSecret, ListSecrets, ShowSecret
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.calls.sources import (
    AddSource,
    AllowPreview,
    ApproveCommit,
    ChangeSource,
    DisablePreviews,
    ListSources,
    RemoveGates,
    RemoveSource,
    ResumeSource,
    RotateWebhookSecret,
    SetGates,
    SetPreviews,
    ShowSource,
    ShowSourceAgeKey,
    SuspendSource,
    SyncSource,
)
from reconciler.api.calls.task_runs import StartTaskRun, StopTaskRun
from reconciler.api.calls.tasks import ShowTaskOrRun
from reconciler.api.calls.tokens import CreateLoginLink, CreateToken, ListTokens, RevokeToken
from reconciler.api.calls.volumes import DeleteVolume, KeepOrphanedData, ListVolumes, ShowVolume
from reconciler.api.calls.web_ui import SetUiSettings, ShowUiSettings
from reconciler.api.types.alarms import (
    SilenceAlarmRequest,
    SilenceAlarmResponse,
    TestNotificationResponse,
)
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.declared_secrets import (
    AssignSecretToSourceRequest,
    AssignSecretToSourceResponse,
    SourceAgeKey,
)
from reconciler.api.types.edit_source_settings import UpdateSourceRequest
from reconciler.api.types.folders import (
    HostFolderList,
    HostFolderResponse,
    RegisterHostFolderRequest,
)
from reconciler.api.types.images import PruneImagesResponse
from reconciler.api.types.plans import DeployPlanResponse
from reconciler.api.types.registries import (
    RegistryList,
    RegistryResponse,
    SetRegistryMirrorsRequest,
)
from reconciler.api.types.release_gates import SetReleaseGatesRequest
from reconciler.api.types.rows import (
    CertificatesResponse,
    ClusterStatusResponse,
    DeployList,
    DeployResponse,
    EventList,
    ImageList,
    NodeList,
    NodeResponse,
    NodeTrafficEncryptionResponse,
    RouteList,
    SecretList,
    SecretValueResponse,
    ServiceList,
    ServiceResponse,
    TaskRunResponse,
)
from reconciler.api.types.sources import (
    AddSourceRequest,
    ConfigurePreviewsRequest,
    GitSourceResponse,
    SourceList,
    WebhookSecretResponse,
)
from reconciler.api.types.tokens import (
    ConfigureWebUiRequest,
    CreateTokenRequest,
    CreateTokenResponse,
    LoginLinkResponse,
    TokenList,
    WebUiSettingsResponse,
)
from reconciler.api.types.volumes import (
    AdoptedVolumeResponse,
    BackupPasswordResponse,
    BackupStoreResponse,
    ClusterRestoreResponse,
    SetBackupStoreRequest,
    SetBackupStoreResponse,
    VolumeList,
    VolumeResponse,
)
from reconciler.errors import NotFound
from reconciler.executor.requests import ConfigureAcmeRequest, StartTaskRunRequest


class NamedCalls(ABC):
    """The methods of `Client` that send one call and return its response."""

    @abstractmethod
    async def call(self, call: Call[R], *, stale: bool = False) -> R:
        """Send a call and return its response."""

    async def status(
        self, *, at: int | None = None, alarms: bool = False, stale: bool = False
    ) -> ClusterStatusResponse:
        """Get the cluster status."""
        return await self.call(ShowStatus(at=at, alarms=alarms), stale=stale)

    async def events(
        self,
        *,
        after: int | None = None,
        deploy: str | None = None,
        limit: int | None = None,
        stale: bool = False,
    ) -> EventList:
        """List cluster events, oldest first."""
        return await self.call(
            ListEvents(after=after, deploy=deploy or "", limit=limit), stale=stale
        )

    async def services(self, *, stale: bool = False) -> ServiceList:
        """List services."""
        return await self.call(ListServices(), stale=stale)

    async def service(self, name: str, *, stale: bool = False) -> ServiceResponse:
        """Get a service with its revisions and finished allocations."""
        return await self.call(ShowService(name), stale=stale)

    async def nodes(self, *, stale: bool = False) -> NodeList:
        """List nodes."""
        return await self.call(ListNodes(), stale=stale)

    async def silence_alarm(self, name: str, body: SilenceAlarmRequest) -> SilenceAlarmResponse:
        """Silence an alarm."""
        return await self.call(SilenceAlarm(name, body))

    async def test_alarm(self, name: str) -> TestNotificationResponse:
        """Send a test notification."""
        return await self.call(SendTestNotification(name))

    async def undrain(self, id: str) -> NodeResponse:
        """Undrain a node so that it accepts allocations again."""
        return await self.call(UndrainNode(id))

    async def label_node(self, id: str, label: str) -> NodeResponse:
        """Label a node."""
        return await self.call(LabelNode(id, label))

    async def unlabel_node(self, id: str, label: str) -> NodeResponse:
        """Remove a label from a node."""
        return await self.call(UnlabelNode(id, label))

    async def folders(self, *, stale: bool = False) -> HostFolderList:
        """List host folders."""
        return await self.call(ListHostFolders(), stale=stale)

    async def set_folder(self, name: str, body: RegisterHostFolderRequest) -> HostFolderResponse:
        """Register a host folder."""
        return await self.call(RegisterHostFolder(name, body))

    async def remove_folder(self, name: str) -> DeletedResourceResponse:
        """Unregister a host folder."""
        return await self.call(UnregisterHostFolder(name))

    async def registries(self, *, stale: bool = False) -> RegistryList:
        """List the registries that have mirrors."""
        return await self.call(ListRegistries(), stale=stale)

    async def set_mirrors(self, name: str, body: SetRegistryMirrorsRequest) -> RegistryResponse:
        """Set the mirrors of a registry."""
        return await self.call(SetRegistryMirrors(name, body))

    async def remove_mirrors(self, name: str) -> DeletedResourceResponse:
        """Remove the mirrors of a registry."""
        return await self.call(RemoveRegistryMirrors(name))

    async def encrypt(self, *, off: bool = False) -> NodeTrafficEncryptionResponse:
        """Enable encryption between nodes, or rotate its keys."""
        return await self.call(ConfigureEncryption(off=off))

    async def remove_node(self, id: str) -> DeletedResourceResponse:
        """Remove a node that has no allocations."""
        return await self.call(RemoveNode(id))

    async def volumes(self, *, stale: bool = False) -> VolumeList:
        """List volumes with their nodes and usage."""
        return await self.call(ListVolumes(), stale=stale)

    async def volume(self, name: str, *, stale: bool = False) -> VolumeResponse:
        """Get a volume with its copies and backups."""
        return await self.call(ShowVolume(name), stale=stale)

    async def keep_volume(self, name: str, *, as_: str | None = None) -> AdoptedVolumeResponse:
        """Create a volume from data that a container wrote outside any volume."""
        return await self.call(KeepOrphanedData(name, as_=as_ or ""))

    async def delete_volume(self, name: str, *, lost: bool = False) -> DeletedResourceResponse:
        """Delete a volume's data, or an old copy by its directory name."""
        return await self.call(DeleteVolume(name, lost=lost))

    async def tokens(self, *, stale: bool = False) -> TokenList:
        """List tokens, without their secret values."""
        return await self.call(ListTokens(), stale=stale)

    async def begin_session(self) -> LoginLinkResponse:
        """Create a login link for the web UI, valid for one minute."""
        return await self.call(CreateLoginLink())

    async def create_token(self, body: CreateTokenRequest | None = None) -> CreateTokenResponse:
        """Create an API token or a join token."""
        return await self.call(CreateToken(body or CreateTokenRequest()))

    async def revoke_token(self, id: str) -> DeletedResourceResponse:
        """Revoke a token."""
        return await self.call(RevokeToken(id))

    async def routes(self, *, stale: bool = False) -> RouteList:
        """List routes and TCP/UDP ports with their addresses."""
        return await self.call(ListRoutes(), stale=stale)

    async def deploys(self, *, limit: int | None = None, stale: bool = False) -> DeployList:
        """List deploys, newest first."""
        return await self.call(ListDeploys(limit=limit), stale=stale)

    async def deploy_record(self, id: str, *, stale: bool = False) -> DeployResponse:
        """Get a deploy."""
        return await self.call(ShowDeploy(id), stale=stale)

    async def cancel(self, id: str) -> DeployResponse:
        """Cancel a running deploy and roll it back."""
        return await self.call(CancelDeploy(id))

    async def spawn(self, body: StartTaskRunRequest | None = None) -> TaskRunResponse:
        """Run a task, or a command in a service's image or any other image."""
        return await self.call(StartTaskRun(body or StartTaskRunRequest()))

    async def run(
        self, id: str, *, wait: str | None = None, stale: bool = False
    ) -> TaskRunResponse:
        """Get a run by its ID. `wait` is how long to wait for it to finish."""
        response = await self.call(ShowTaskOrRun(id, wait=wait or ""), stale=stale)
        if not isinstance(response, TaskRunResponse):
            raise NotFound(f"{id} is a task, not a run", hint="list the runs with: mill tasks")
        return response

    async def kill(self, id: str) -> TaskRunResponse:
        """Stop a run."""
        return await self.call(StopTaskRun(id))

    async def images(self, *, stale: bool = False) -> ImageList:
        """List the images pushed to the cluster, newest first."""
        return await self.call(ListImages(), stale=stale)

    async def prune_images(
        self, *, all: bool = False, all_: bool = False, build_cache: bool = False
    ) -> PruneImagesResponse:
        """Remove the images that no container and no retained revision needs."""
        return await self.call(PruneImages(all=all or all_, build_cache=build_cache))

    async def secrets(self, *, stale: bool = False) -> SecretList:
        """List the names of all secrets."""
        return await self.call(ListSecrets(), stale=stale)

    async def secret(self, name: str, *, stale: bool = False) -> SecretValueResponse:
        """Read the value of a secret."""
        return await self.call(ShowSecret(name), stale=stale)

    async def delete_secret(self, name: str) -> DeletedResourceResponse:
        """Delete an unused secret."""
        return await self.call(DeleteSecret(name))

    async def sources(self, *, stale: bool = False) -> SourceList:
        """List sources."""
        return await self.call(ListSources(), stale=stale)

    async def source(self, name: str, *, stale: bool = False) -> GitSourceResponse:
        """Get a source."""
        return await self.call(ShowSource(name), stale=stale)

    async def add_source(self, body: AddSourceRequest) -> GitSourceResponse:
        """Add a source."""
        return await self.call(AddSource(body))

    async def change_source(
        self, name: str, body: UpdateSourceRequest | None = None
    ) -> GitSourceResponse:
        """Change a source."""
        return await self.call(ChangeSource(name, body or UpdateSourceRequest()))

    async def sync_source(
        self,
        name: str,
        *,
        allow_empty: bool = False,
        retry: bool = False,
        discard_hotfix: bool = False,
        no_cache: bool = False,
        now: bool = False,
    ) -> GitSourceResponse:
        """Sync a source now."""
        return await self.call(
            SyncSource(
                name,
                allow_empty=allow_empty,
                retry=retry,
                discard_hotfix=discard_hotfix,
                no_cache=no_cache,
                now=now,
            )
        )

    async def set_gates(
        self, name: str, body: SetReleaseGatesRequest | None = None
    ) -> GitSourceResponse:
        """Set release gates of a source."""
        return await self.call(SetGates(name, body or SetReleaseGatesRequest()))

    async def remove_gates(self, name: str) -> GitSourceResponse:
        """Turn off all release gates of a source."""
        return await self.call(RemoveGates(name))

    async def approve_commit(self, name: str, *, commit: str | None = None) -> GitSourceResponse:
        """Approve a commit for deployment."""
        return await self.call(ApproveCommit(name, commit=commit or ""))

    async def plan_source(
        self, name: str, *, branch: str | None = None, commit: str | None = None, post: bool = False
    ) -> DeployPlanResponse:
        """Plan the deploy of a commit of a source."""
        return await self.call(
            PlanSourceCommit(name, branch=branch or "", commit=commit or "", post=post)
        )

    async def allow_preview(
        self, name: str, *, ref: str | None = None, commit: str | None = None
    ) -> GitSourceResponse:
        """Allow a preview of the current commit of a pull request."""
        return await self.call(AllowPreview(name, ref=ref or "", commit=commit or ""))

    async def set_previews(self, name: str, body: ConfigurePreviewsRequest) -> GitSourceResponse:
        """Enable or configure branch previews."""
        return await self.call(SetPreviews(name, body))

    async def end_previews(self, name: str) -> GitSourceResponse:
        """Turn off previews and delete them with their data."""
        return await self.call(DisablePreviews(name))

    async def suspend_source(self, name: str) -> GitSourceResponse:
        """Suspend a source; its services keep running."""
        return await self.call(SuspendSource(name))

    async def resume_source(self, name: str) -> GitSourceResponse:
        """Resume a source."""
        return await self.call(ResumeSource(name))

    async def source_age_key(self, name: str, *, stale: bool = False) -> SourceAgeKey:
        """Read the public age key of a source."""
        return await self.call(ShowSourceAgeKey(name), stale=stale)

    async def assign_secret(
        self, name: str, body: AssignSecretToSourceRequest
    ) -> AssignSecretToSourceResponse:
        """Let a source manage a secret."""
        return await self.call(AssignSecretToSource(name, body))

    async def make_webhook(self, name: str) -> WebhookSecretResponse:
        """Create a new webhook secret for a source."""
        return await self.call(RotateWebhookSecret(name))

    async def discard_hotfix(self, service: str) -> DeletedResourceResponse:
        """Discard a hotfix and redeploy from the source."""
        return await self.call(DiscardHotfix(service))

    async def remove_source(self, name: str, *, prune: bool = False) -> DeletedResourceResponse:
        """Remove a source."""
        return await self.call(RemoveSource(name, prune=prune))

    async def store(self, *, stale: bool = False) -> BackupStoreResponse:
        """Get the backup location."""
        return await self.call(ShowBackupStore(), stale=stale)

    async def set_store(self, body: SetBackupStoreRequest) -> SetBackupStoreResponse:
        """Set the backup location."""
        return await self.call(SetBackupStore(body))

    async def store_password(self, *, stale: bool = False) -> BackupPasswordResponse:
        """Read the password that encrypts the backups."""
        return await self.call(ShowBackupStorePassword(), stale=stale)

    async def restore_from_store(
        self, *, at: str | None = None, cluster: str | None = None
    ) -> ClusterRestoreResponse:
        """Restore a cluster backup from the backup store into an empty cluster."""
        return await self.call(RestoreClusterFromStore(at=at or "", cluster=cluster or ""))

    async def forget_store(self) -> DeletedResourceResponse:
        """Unset the backup location."""
        return await self.call(UnsetBackupStore())

    async def show_pages(self, *, stale: bool = False) -> WebUiSettingsResponse:
        """Get the host and single sign-on settings of the web UI."""
        return await self.call(ShowUiSettings(), stale=stale)

    async def set_pages(self, body: ConfigureWebUiRequest | None = None) -> WebUiSettingsResponse:
        """Configure the host or single sign-on of the web UI."""
        return await self.call(SetUiSettings(body or ConfigureWebUiRequest()))

    async def set_certificates(
        self, body: ConfigureAcmeRequest | None = None
    ) -> CertificatesResponse:
        """Configure automatic certificates for all hosts."""
        return await self.call(ConfigureAcme(body or ConfigureAcmeRequest()))

    async def forget_certificates(self) -> DeletedResourceResponse:
        """Turn off automatic certificates."""
        return await self.call(DisableAcme())

    async def renew_certificate(self, host: str) -> CertificatesResponse:
        """Renew the certificate of a host now."""
        return await self.call(RenewCertificate(host))
