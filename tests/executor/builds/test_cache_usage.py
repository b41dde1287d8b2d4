"""Only the records that a build has used count against the cache."""

import pytest

from reconciler.executor.builds.cache_usage import sum_used_records
from reconciler.executor.builds.generated.control_pb2 import UsageRecord


@pytest.mark.parametrize(
    ("is_in_use", "used_ns", "total"), [(False, 4, 0), (False, 5, 21), (True, 4, 21)]
)
def test_used_records_count_with_their_shared_parent(is_in_use: bool, used_ns: int, total: int):
    records = [UsageRecord(ID="base", Size=1), UsageRecord(ID="unrelated", Size=100)]
    records += [
        UsageRecord(
            ID=name, Size=10, InUse=is_in_use, LastUsedAt={"nanos": used_ns}, Parents=["base"]
        )
        for name in "ab"
    ]
    assert sum_used_records(records, 5) == total
