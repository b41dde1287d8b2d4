"""Reading `memory_max` and `sysctls`."""

import pytest

from reconciler.executor.leader.alloc_status import describe_container_exit
from reconciler.executor.rpc.messages import AllocReport
from reconciler.language.spec import Sysctl
from reconciler.versioned_structs import min_data_format_version_for
from tests.language.helpers import read_workload


@pytest.mark.parametrize("kind", ["service", "task"])
@pytest.mark.parametrize(
    ("body", "message"),
    [
        ('memory = "1G"; memory_max = "512M"', "less than `memory`, which is 1G"),
        ('memory_max = "64M"', "which is 256M by default"),
        ('memory = "x"; memory_max = "64M"', "`memory` must be a size"),
        ('sysctls { "vm.max_map_count" = 1 }', "applies to the whole machine"),
        ('sysctls { "kernel.shm_next_id" = 1 }', "applies to the whole machine"),
        ('sysctls { "net.netfilter.nf_conntrack_max" = 1 }', "applies to the whole machine"),
        ('sysctls { "net.core/../../vm/swappiness" = 1 }', "invalid sysctl name"),
        ('sysctls { "net.core.somaxconn" = "" }', "must be numbers or words"),
        ('sysctls { "kernel.sem" = 1; "kernel.sem" = 2 }', "kernel.sem"),
    ],
)
def test_invalid_setting_is_rejected(kind: str, body: str, message: str) -> None:
    (problem,) = read_workload(body, kind).problems
    assert message in problem.message


def test_sysctls_are_sorted_and_need_format_6() -> None:
    body = 'sysctls { "net.core.somaxconn" = 1024; "kernel.sem" = "250 32000 32 128" }'
    (spec,) = read_workload(body).manifest.services
    assert spec.sysctls == (
        Sysctl("kernel.sem", "250 32000 32 128"),
        Sysctl("net.core.somaxconn", "1024"),
    )
    assert min_data_format_version_for(spec)[0] == 6


@pytest.mark.parametrize(
    ("body", "limit", "needs_format_6"),
    [('memory = "1G"', "`memory` is 1G", False), ('memory_max = "2G"', "`memory_max` is 2G", True)],
)
def test_oom_message_names_the_real_limit(body: str, limit: str, needs_format_6: bool) -> None:
    (spec,) = read_workload(body).manifest.services
    report = AllocReport(alloc="a-1", phase="exited", exit_code=137, oom=True)
    assert describe_container_exit(report, spec) == f"was killed: out of memory (its {limit})"
    assert (min_data_format_version_for(spec)[0] == 6) == needs_format_6
