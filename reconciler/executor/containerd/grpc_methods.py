"""Typed definitions of containerd's gRPC methods: path, request type and response type.

They replace the generated service stubs, which are untyped. A test checks each one against the
service definitions in `protos/containerd`.
"""

from __future__ import annotations

import msgspec
from google.protobuf.empty_pb2 import Empty
from google.protobuf.message import Message

from reconciler.executor.containerd.generated import containers_pb2 as containers
from reconciler.executor.containerd.generated import content_pb2 as content
from reconciler.executor.containerd.generated import diff_pb2 as diff
from reconciler.executor.containerd.generated import events_pb2 as events
from reconciler.executor.containerd.generated import images_pb2 as images
from reconciler.executor.containerd.generated import leases_pb2 as leases
from reconciler.executor.containerd.generated import namespaces_pb2 as namespaces
from reconciler.executor.containerd.generated import snapshots_pb2 as snapshots
from reconciler.executor.containerd.generated import tasks_pb2 as tasks
from reconciler.executor.containerd.generated import version_pb2 as version


class ContainerdMethod[RequestT: Message, ResponseT: Message](msgspec.Struct, frozen=True):
    """A containerd gRPC method: its fully qualified service, its name and its message types."""

    service: str
    name: str
    request_type: type[RequestT]
    response_type: type[ResponseT]

    @property
    def path(self) -> str:
        """Return the method's HTTP/2 request path."""
        return f"/{self.service}/{self.name}"


_CONTAINERS = "containerd.services.containers.v1.Containers"
_CONTENT = "containerd.services.content.v1.Content"
_IMAGES = "containerd.services.images.v1.Images"
_LEASES = "containerd.services.leases.v1.Leases"
_NAMESPACES = "containerd.services.namespaces.v1.Namespaces"
_SNAPSHOTS = "containerd.services.snapshots.v1.Snapshots"
_TASKS = "containerd.services.tasks.v1.Tasks"

VERSION = ContainerdMethod(
    "containerd.services.version.v1.Version", "Version", Empty, version.VersionResponse
)

NAMESPACE_CREATE = ContainerdMethod(
    _NAMESPACES, "Create", namespaces.CreateNamespaceRequest, namespaces.CreateNamespaceResponse
)
NAMESPACE_DELETE = ContainerdMethod(_NAMESPACES, "Delete", namespaces.DeleteNamespaceRequest, Empty)

LEASE_CREATE = ContainerdMethod(_LEASES, "Create", leases.CreateRequest, leases.CreateResponse)
LEASE_DELETE = ContainerdMethod(_LEASES, "Delete", leases.DeleteRequest, Empty)
LEASE_ADD = ContainerdMethod(_LEASES, "AddResource", leases.AddResourceRequest, Empty)
LEASE_RELEASE = ContainerdMethod(_LEASES, "DeleteResource", leases.DeleteResourceRequest, Empty)
LEASE_LIST = ContainerdMethod(_LEASES, "List", leases.ListRequest, leases.ListResponse)

CONTENT_INFO = ContainerdMethod(_CONTENT, "Info", content.InfoRequest, content.InfoResponse)
CONTENT_UPDATE = ContainerdMethod(_CONTENT, "Update", content.UpdateRequest, content.UpdateResponse)
CONTENT_LIST = ContainerdMethod(
    _CONTENT, "List", content.ListContentRequest, content.ListContentResponse
)
CONTENT_READ = ContainerdMethod(
    _CONTENT, "Read", content.ReadContentRequest, content.ReadContentResponse
)
CONTENT_INGESTS = ContainerdMethod(
    _CONTENT, "ListStatuses", content.ListStatusesRequest, content.ListStatusesResponse
)
CONTENT_WRITE = ContainerdMethod(
    _CONTENT, "Write", content.WriteContentRequest, content.WriteContentResponse
)
CONTENT_ABORT = ContainerdMethod(_CONTENT, "Abort", content.AbortRequest, Empty)

IMAGE_GET = ContainerdMethod(_IMAGES, "Get", images.GetImageRequest, images.GetImageResponse)
IMAGE_LIST = ContainerdMethod(_IMAGES, "List", images.ListImagesRequest, images.ListImagesResponse)
IMAGE_CREATE = ContainerdMethod(
    _IMAGES, "Create", images.CreateImageRequest, images.CreateImageResponse
)
IMAGE_UPDATE = ContainerdMethod(
    _IMAGES, "Update", images.UpdateImageRequest, images.UpdateImageResponse
)
IMAGE_DELETE = ContainerdMethod(_IMAGES, "Delete", images.DeleteImageRequest, Empty)

SNAPSHOT_PREPARE = ContainerdMethod(
    _SNAPSHOTS, "Prepare", snapshots.PrepareSnapshotRequest, snapshots.PrepareSnapshotResponse
)
SNAPSHOT_MOUNTS = ContainerdMethod(
    _SNAPSHOTS, "Mounts", snapshots.MountsRequest, snapshots.MountsResponse
)
SNAPSHOT_COMMIT = ContainerdMethod(_SNAPSHOTS, "Commit", snapshots.CommitSnapshotRequest, Empty)
SNAPSHOT_REMOVE = ContainerdMethod(_SNAPSHOTS, "Remove", snapshots.RemoveSnapshotRequest, Empty)
SNAPSHOT_STAT = ContainerdMethod(
    _SNAPSHOTS, "Stat", snapshots.StatSnapshotRequest, snapshots.StatSnapshotResponse
)
SNAPSHOT_LIST = ContainerdMethod(
    _SNAPSHOTS, "List", snapshots.ListSnapshotsRequest, snapshots.ListSnapshotsResponse
)

DIFF_APPLY = ContainerdMethod(
    "containerd.services.diff.v1.Diff", "Apply", diff.ApplyRequest, diff.ApplyResponse
)

CONTAINER_GET = ContainerdMethod(
    _CONTAINERS, "Get", containers.GetContainerRequest, containers.GetContainerResponse
)
CONTAINER_LIST = ContainerdMethod(
    _CONTAINERS, "List", containers.ListContainersRequest, containers.ListContainersResponse
)
CONTAINER_CREATE = ContainerdMethod(
    _CONTAINERS, "Create", containers.CreateContainerRequest, containers.CreateContainerResponse
)
CONTAINER_DELETE = ContainerdMethod(_CONTAINERS, "Delete", containers.DeleteContainerRequest, Empty)

TASK_CREATE = ContainerdMethod(_TASKS, "Create", tasks.CreateTaskRequest, tasks.CreateTaskResponse)
TASK_START = ContainerdMethod(_TASKS, "Start", tasks.StartRequest, tasks.StartResponse)
TASK_DELETE = ContainerdMethod(_TASKS, "Delete", tasks.DeleteTaskRequest, tasks.DeleteResponse)
TASK_DELETE_EXEC = ContainerdMethod(
    _TASKS, "DeleteProcess", tasks.DeleteProcessRequest, tasks.DeleteResponse
)
TASK_GET = ContainerdMethod(_TASKS, "Get", tasks.GetRequest, tasks.GetResponse)
TASK_LIST = ContainerdMethod(_TASKS, "List", tasks.ListTasksRequest, tasks.ListTasksResponse)
TASK_KILL = ContainerdMethod(_TASKS, "Kill", tasks.KillRequest, Empty)
TASK_EXEC = ContainerdMethod(_TASKS, "Exec", tasks.ExecProcessRequest, Empty)
TASK_RESIZE = ContainerdMethod(_TASKS, "ResizePty", tasks.ResizePtyRequest, Empty)
TASK_CLOSE_IO = ContainerdMethod(_TASKS, "CloseIO", tasks.CloseIORequest, Empty)
TASK_RESUME = ContainerdMethod(_TASKS, "Resume", tasks.ResumeTaskRequest, Empty)
TASK_WAIT = ContainerdMethod(_TASKS, "Wait", tasks.WaitRequest, tasks.WaitResponse)

EVENT_SUBSCRIBE = ContainerdMethod(
    "containerd.services.events.v1.Events", "Subscribe", events.SubscribeRequest, events.Envelope
)
