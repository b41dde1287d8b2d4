"""Convert a Compose service's GPU requests to Container Device Interface (CDI) names
in `devices`.
"""

from __future__ import annotations

from reconciler.importers.manifest_writer import ImportedService
from reconciler.importers.yaml_loader import YamlNode, as_mapping, as_string_list, scalar_text
from reconciler.language.spec import is_cdi_name

NVIDIA_KIND = "nvidia.com/gpu"
MAX_GPU_COUNT = 64
GPU_KEYS = ("gpus", "deploy.resources.reservations.devices")


def convert_gpus(service: ImportedService) -> list[str]:
    """Add a Compose service's requested GPUs to the `devices` attribute of its manifest block.

    Return the Compose keys that were converted, or explained in a comment.
    """
    block = service.block
    handled = []
    names: list[str] = []
    for key in GPU_KEYS:
        path = key.split(".")
        if service.get_yaml_node(*path) is None:
            continue
        handled.append(key)
        if service.get_setting_text(*path) == "all":
            names.append(f"{NVIDIA_KIND}=all")
            continue
        requests = service.get_setting_list(*path)
        converted = [_convert_request(request, is_gpu=key == "gpus") for request in requests]
        names += [name for request_names in converted for name in request_names]
        if not are_gpu_requests_convertible(service, key):
            block.add_todo(
                f"{key}: a request is not converted. Add the device's CDI name to `devices`, such "
                'as "amd.com/gpu=0".'
            )
    if names:
        block.attributes["devices"] = list(
            dict.fromkeys([*service.get_setting_strings("devices"), *names])
        )
        block.add_comment(
            f"{' and '.join(handled)}: a node needs the vendor's CDI file, which also decides the "
            "driver's capabilities. Devices are shared, not reserved."
        )
    return handled


def are_gpu_requests_convertible(service: ImportedService, key: str) -> bool:
    """Return whether every GPU request under a Compose key can be written as CDI device names.

    `key` is one of `GPU_KEYS`.
    """
    path = key.split(".")
    requests = service.get_setting_list(*path)
    return service.get_setting_text(*path) == "all" or (
        bool(requests) and all(_convert_request(item, is_gpu=key == "gpus") for item in requests)
    )


def _convert_request(request: YamlNode, *, is_gpu: bool) -> list[str]:
    """Return the CDI names for a device request, or [] if it has no equivalent."""
    entries = as_mapping(request).entries
    driver = scalar_text(entries.get("driver"))
    count = scalar_text(entries.get("count"))
    ids = as_string_list(entries.get("device_ids"))
    is_gpu = is_gpu or "gpu" in as_string_list(entries.get("capabilities"))
    if driver == "cdi":
        names = ids
    elif driver == "nvidia" or (not driver and is_gpu):
        if not ids and count in ("", "all", "-1"):
            ids = ["all"]
        elif not ids and count in map(str, range(MAX_GPU_COUNT + 1)):
            ids = [str(index) for index in range(int(count))]
        names = [f"{NVIDIA_KIND}={device_id}" for device_id in ids]
    else:
        return []
    return names if all(map(is_cdi_name, names)) else []
