from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.node.config import NodeConfig, PeerConfig, RaftMemberConfig


@pytest.fixture
def config(tmp_path: Path) -> NodeConfig:
    local_peer = PeerConfig(
        name="node-1",
        number=1,
        host="10.0.0.1",
        api_port=4400,
        log_port=4401,
        agent_port=4402,
        cpu_milli=1000,
        memory_bytes=1 << 30,
    )
    (tmp_path / "log").mkdir()
    return NodeConfig(
        name="node-1",
        tag="mill",
        data=str(tmp_path),
        run=str(tmp_path),
        peers=(local_peer,),
        cluster="here",
        containerd="",
        runc_root="",
        namespace="mill",
        host_netns="",
        http_port=80,
        https_port=443,
        ingress_host="0.0.0.0",
        members=(RaftMemberConfig("node-2", "10.0.0.2", 4401),),
        overlay="vxlan",
    )
