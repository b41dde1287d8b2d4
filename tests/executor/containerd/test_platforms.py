"""Matching image platforms to machines."""

import pytest

from reconciler.oci.image import (
    HostPlatform,
    ImagePlatform,
    detect_cpu_architecture_level,
    detect_host_platform,
)

X86_V3_FLAGS = "cx16 lahf_lm popcnt sse4_1 sse4_2 ssse3 avx avx2 bmi1 bmi2 f16c fma abm movbe xsave"
X86_V4_FLAGS = X86_V3_FLAGS + " avx512f avx512bw avx512cd avx512dq avx512vl"


def best_platform(machine: HostPlatform, *platforms: str) -> str:
    """Return the platform, such as `linux/arm/v7`, that `machine` would select, or "" if none
    matches.
    """
    ranked = [
        (rank, platform)
        for platform in platforms
        if (rank := machine.rank_image_platform(ImagePlatform(*platform.split("/")))) is not None
    ]
    return min(ranked, key=lambda pair: pair[0])[1] if ranked else ""


@pytest.mark.parametrize(
    ("machine", "platforms", "expected"),
    [
        (
            HostPlatform("amd64", 1),
            ["linux/amd64/v4", "linux/amd64/v2", "linux/amd64"],
            "linux/amd64",
        ),
        (
            HostPlatform("amd64", 3),
            ["linux/amd64", "linux/amd64/v4", "linux/amd64/v3"],
            "linux/amd64/v3",
        ),
        (HostPlatform("amd64", 4), ["linux/amd64/v2", "linux/amd64"], "linux/amd64/v2"),
        (HostPlatform("amd64", 1), ["linux/amd64/v2", "linux/386"], "linux/386"),
        (HostPlatform("amd64", 1), ["linux/arm64", "windows/amd64", "unknown/unknown"], ""),
        (HostPlatform("amd64", 1), ["Linux/x86_64"], "Linux/x86_64"),
        (
            HostPlatform("arm64", 8),
            ["linux/arm/v7", "linux/arm64/v9", "linux/arm64"],
            "linux/arm64",
        ),
        (HostPlatform("arm64", 8), ["linux/arm64/v8.2", "linux/arm64/v8"], "linux/arm64/v8"),
        (HostPlatform("arm64", 9), ["linux/arm64/v8.2", "linux/arm64/v9"], "linux/arm64/v9"),
        (HostPlatform("arm64", 8), ["linux/arm/v6", "linux/arm/v7"], "linux/arm/v7"),
        (HostPlatform("arm", 7), ["linux/arm/v5", "linux/arm/v6", "linux/arm64"], "linux/arm/v6"),
        (HostPlatform("arm", 6), ["linux/arm", "linux/arm/v7", "linux/arm/v5"], "linux/arm/v5"),
        (HostPlatform("riscv64"), ["linux/amd64", "linux/riscv64"], "linux/riscv64"),
    ],
)
def test_best_compatible_platform_is_selected(
    machine: HostPlatform, platforms: list[str], expected: str
) -> None:
    assert best_platform(machine, *platforms) == expected


@pytest.mark.parametrize(
    ("architecture", "flags", "level"),
    [
        ("amd64", "", 1),
        ("amd64", X86_V3_FLAGS, 3),
        ("amd64", X86_V4_FLAGS, 4),
        ("amd64", X86_V4_FLAGS.replace("popcnt", ""), 1),
        ("arm64", "asimd", 8),
        ("arm64", "asimd sve2", 9),
        ("riscv64", "", 0),
    ],
)
def test_cpu_flags_determine_the_architecture_level(
    architecture: str, flags: str, level: int
) -> None:
    name = "Features" if architecture == "arm64" else "flags"
    assert (
        detect_cpu_architecture_level(
            architecture, f"processor\t: 0\n{name}\t\t: fpu {flags}\nbugs\t:\n"
        )
        == level
    )


def test_this_machine_can_run_its_own_architecture() -> None:
    machine = detect_host_platform()
    assert machine.rank_image_platform(ImagePlatform("linux", machine.architecture)) is not None
