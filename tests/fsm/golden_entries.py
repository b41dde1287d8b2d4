from __future__ import annotations

from pathlib import Path

GOLDEN_DIR = Path(__file__).parent / "golden"
GOLDEN_ENTRY_FILES = sorted(file.name for file in GOLDEN_DIR.glob("v*.hex"))
"""Files of `NAME HEX` lines, written when the commands were added. Never regenerate them."""
RENAMED_COMMANDS = {
    "BeginJob": "BeginBackupJob",
    "BeginKeys": "BeginTunnelKeyRotation",
    "BeginOrder": "BeginCertificateOrder",
    "BindSecret": "BindSecretToRegistries",
    "DropCopy": "RecordVolumeCopyRemoved",
    "EndJob": "EndBackupJob",
    "EndMove": "EndVolumeMove",
    "EndWatch": "EndDeployWatch",
    "FailOrder": "FailCertificateOrder",
    "ForgetImages": "RemoveUnusedImages",
    "ForgetRepository": "DeleteHostedRepository",
    "ForgetVolume": "MarkVolumeLost",
    "KeepCertificate": "StoreCertificate",
    "KeepFolder": "AdoptOrphanedVolume",
    "MakeRepository": "CreateHostedRepository",
    "MoveRefs": "RecordGitRefUpdates",
    "ObserveSource": "RecordSourcePoll",
    "PassService": "MarkServiceHealthy",
    "PlaceImage": "SetImageNodes",
    "PlaceRepository": "SetRepositoryNodes",
    "RecordFollowed": "RecordImageUpdates",
    "ReleaseHold": "ReleaseSourceHold",
    "ReleaseOrphans": "ReleaseOrphanedWorkloads",
    "RemoveFolder": "UnregisterHostFolder",
    "RetireAlloc": "StopReplacedAlloc",
    "RouteDeploy": "ConfirmDeployRoutes",
    "SetAccount": "SetAcmeAccount",
    "SetAuthority": "SetClusterCa",
    "SetDue": "AdvanceTaskSchedule",
    "SetFolder": "RegisterHostFolder",
    "SetNodeKey": "SetNodeTunnelKey",
    "SetPages": "ConfigureWebUi",
    "SetStore": "SetBackupStore",
    "SwapVolume": "ActivateRestoredVolume",
    "UseKeys": "ActivateTunnelKeys",
    "UseTokens": "RecordTokenUse",
    "VacateSlots": "StopOldReplicas",
    "KeepClear": "KeepTrafficUnencrypted",
    "RecordTold": "RecordSentNotifications",
    "SayOfRef": "RecordPreviewDecision",
}
"""Maps the name in a golden line to the current name of its command."""
