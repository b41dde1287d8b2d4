"""The data of a dev cluster is not reused for another number of nodes."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.dev.cluster import DevClusterOptions, load_or_bootstrap_dev_cluster
from reconciler.errors import Conflict


def test_other_number_of_nodes_is_refused_and_writes_no_configuration(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(DevClusterOptions, "run_dir", tmp_path)
    identity = tmp_path / "dev.json"
    identity.write_text('{"cluster": "dev", "token": "t0ken", "nodes": 3}')
    with pytest.raises(Conflict, match="holds a cluster of 3 nodes"):
        load_or_bootstrap_dev_cluster(DevClusterOptions(nodes=1, data=tmp_path))
    assert list(tmp_path.iterdir()) == [identity]
