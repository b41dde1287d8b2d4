from __future__ import annotations

from tests.machines.cluster import LabCluster


def assert_mill_fails(machines: LabCluster, number: int, code: int, *args: str) -> str:
    """Assert that `mill ARGS` exits with `code` and a hint, and return its standard error."""
    result = machines.run_mill(number, *args)
    assert result.returncode == code, result.stdout + result.stderr
    assert "\nerror: " in f"\n{result.stderr}", result.stderr  # progress lines may come first
    assert "\nhint: " in result.stderr
    assert "Traceback" not in result.stderr
    return result.stderr
