"""The OpenAPI schema names of renamed classes. Generated clients depend on the released names."""

from __future__ import annotations

RELEASED_SCHEMA_NAMES = {
    "AddSourceRequest": "SourceBody",
    "AdoptedVolumeResponse": "VolumeKept",
    "AlarmReceiverRow": "ReceiverRow",
    "AllocResourceUsage": "TopAlloc",
    "BackupJobProgress": "BackupStep",
    "BackupPasswordResponse": "StorePassword",
    "BackupStoreResponse": "StoreAnswer",
    "CallerTokenResponse": "WhoAsks",
    "CertificatesResponse": "CertificatesAnswer",
    "ClusterRestoreResponse": "Restored",
    "ClusterStatusResponse": "StatusAnswer",
    "CommitStatusSettings": "ForgeBody",
    "ConfigureAcmeRequest": "CertificatesBody",
    "ConfigurePreviewsRequest": "PreviewsBody",
    "ConfigureWebUiRequest": "PagesBody",
    "CreateTokenRequest": "TokenBody",
    "CreateTokenResponse": "TokenMade",
    "DeletedResourceResponse": "Removed",
    "DeployPlanResponse": "PlanAnswer",
    "DeployReceiptsResponse": "ReceiptsAnswer",
    "DeployResponse": "DeployAnswer",
    "DeployServiceChangeRow": "DeployService",
    "DetachedDeployResponse": "Detached",
    "GitSourceResponse": "SourceAnswer",
    "HostCertificateRow": "CertifiedRow",
    "HostFolderList": "FolderList",
    "HostFolderResponse": "FolderAnswer",
    "HostFolderRow": "FolderRow",
    "HostTrafficStats": "TopHost",
    "HostTrafficTimeSeries": "HostCurve",
    "JoinResponseNodeInfo": "JoinedNode",
    "JoinResponseRaftMember": "JoinedMember",
    "LivenessResponse": "Health",
    "LoginLinkResponse": "Entry",
    "ManifestFilesRequest": "Files",
    "MissingNodeFeatureNotice": "Advisory",
    "NodeDrainProgress": "DrainStep",
    "NodeImagePruneResult": "PrunedNode",
    "NodeResourceUsage": "TopNode",
    "NodeResponse": "NodeAnswer",
    "NodeTrafficEncryptionResponse": "EncryptionAnswer",
    "NodeTrafficEncryptionStatus": "EncryptionRow",
    "OrphanedVolumeDataRow": "LeftRow",
    "PostDeployWatchRow": "WatchRow",
    "PreviewSettingsRow": "PreviewsRow",
    "PruneImagesResponse": "PruneAnswer",
    "PublishedPortRow": "PortRow",
    "QueuedDeployRejectedEvent": "NotBegun",
    "ReadinessResponse": "Ready",
    "RegisterHostFolderRequest": "FolderBody",
    "ReplicaCounts": "Replicas",
    "ResourceUsageResponse": "TopAnswer",
    "RollbackServiceRequest": "RollbackBody",
    "RollbackSourceRequest": "SourceRollbackBody",
    "ScaleServiceRequest": "ScaleBody",
    "SecretListEntry": "SecretName",
    "SecretValueResponse": "SecretAnswer",
    "ServiceResponse": "ServiceAnswer",
    "ServiceUsageTimeSeries": "ServiceCurve",
    "SetBackupStoreRequest": "StoreBody",
    "SetBackupStoreResponse": "StoreSet",
    "SetSecretRequest": "SecretBody",
    "SetSecretResponse": "SecretSet",
    "SettingHistoryResponse": "WhyAnswer",
    "SettingHistoryRow": "WhyRow",
    "SilenceAlarmRequest": "SilenceBody",
    "SilenceAlarmResponse": "Silence",
    "SingleSignOnSettings": "SignInBody",
    "SourceDeployHoldRow": "HoldRow",
    "StartTaskRunRequest": "RunBody",
    "TaskResponse": "TaskAnswer",
    "TaskRunResponse": "RunAnswer",
    "TaskRunRow": "RunRow",
    "TestNotificationResponse": "AlarmTested",
    "TimeSeriesResponse": "CurveAnswer",
    "VolumeMoveProgress": "MoveStep",
    "VolumeResponse": "VolumeAnswer",
    "WebUiSettingsResponse": "PagesAnswer",
    "WebhookAcceptedResponse": "Taken",
    "WebhookSecretResponse": "HookMade",
}
"""The released schema name of each class that has been renamed since."""


def use_released_schema_names(value: object) -> object:
    """Return a part of an OpenAPI document with released names in its titles and references."""
    if isinstance(value, list):
        return [use_released_schema_names(item) for item in value]
    if not isinstance(value, dict):
        return value
    renamed: dict[str, object] = {}
    for key, item in value.items():
        assert isinstance(key, str)
        if key in ("$ref", "title") and isinstance(item, str):
            prefix, slash, name = item.rpartition("/")
            renamed[key] = prefix + slash + RELEASED_SCHEMA_NAMES.get(name, name)
        else:
            renamed[RELEASED_SCHEMA_NAMES.get(key, key)] = use_released_schema_names(item)
    return renamed
