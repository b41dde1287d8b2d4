"""`mill cluster` against the real handlers. `tests/end_to_end` covers the store and real nodes."""

from __future__ import annotations

import asyncio
import json
import random
import re
from pathlib import Path

import pytest
from msgspec.structs import force_setattr, replace

from reconciler.api.server.audit_log import AuditLog
from reconciler.executor.leader.cluster_settings import find_drift
from reconciler.fsm import commands as c
from reconciler.fsm.grant_scope import limit_token_to_grants
from reconciler.fsm.state_records import (
    AccessRule,
    DeployTrigger,
    Grant,
    Preview,
    Source,
    SourceDeployHold,
    Token,
)
from reconciler.plan.cluster_file.settings import BlockPath
from reconciler.versioned_structs import FORMAT
from tests.api.admission_cluster import (  # noqa: F401
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    decrypt_secret,
    parser_pool,
)
from tests.cli.cluster_file_connection import connect
from tests.cli.conftest import CliRunner
from tests.executor.admission_harness import PINNED
from tests.git.helpers import EXAMPLE_REPO_DIR
from tests.ui.oidc_provider import run_oidc_provider

__all__ = ["connect"]

pytestmark = MODULE_EVENT_LOOP

FILE = """cluster {}
node "node-2" { labels = ["gpu", "ssd"] }
source "prod" {
  url         = "https://github.com/team/shop.git"
  forge_token = "token"
  variables { replicas = "3" }
  gate {
    checks    = ["test", "lint"]
    after     = "staging"
    window    = ["* 9-15 * * 1-4"]
    approvers = ["ada", "ben"]
    protected = true
  }
}
source "staging" {
  environment = "staging"
  previews { host = "*.preview.example.com"; max = 3 }
}
"""


@pytest.mark.slow
async def test_apply_is_one_entry_in_which_a_new_source_gets_its_gates(connect) -> None:
    async with connect() as admin:
        before = admin.state.index
        result = await admin.apply(FILE)
        assert result.code == 0, result.err
        assert '+ source.prod.gate.after = "staging"' in result.out
        assert admin.state.index == before + 1
        prod = admin.state.sources["prod"]
        assert (prod.gates.after, prod.gates.approval, prod.status) == ("staging", True, "waiting")
        assert admin.state.nodes["node-2"].labels == ("gpu", "ssd")
        assert "staging" in admin.state.repositories
        assert "hunter2" not in await admin.export()
        assert (await admin.run("cluster", "plan", "--check", token="read")).code == 0
        assert (await admin.apply(FILE)).out == "  no changes\n"
        assert admin.state.index == before + 1


@pytest.mark.slow
async def test_mirrors_are_the_same_from_the_file_and_the_command(connect) -> None:
    text = (
        'cluster {}\nregistry "docker.io" { mirrors = ["https://a.test/", "https://b.test/hub"] }'
    )
    async with connect() as admin:
        assert (await admin.apply(text)).code == 0
        assert admin.state.registry_mirrors == {
            "docker.io": ("https://a.test", "https://b.test/hub")
        }
        assert (await admin.apply(text)).out == "  no changes\n"
        exported = await admin.export()
        assert (await admin.apply("cluster {}")).code == 6
        await admin.check("registry", "remove", "docker.io")
        assert "registry" not in await admin.export()
        urls = "https://a.test,https://b.test/v2/hub"
        await admin.check("registry", "set", "docker.io", "--mirrors", urls)
        assert await admin.export() == exported
        assert "https://b.test/hub" in (await admin.check("registry", "list")).out
        assert (await admin.apply("cluster {}", "--prune")).code == 0
        for name, url, reason in (
            ("index.docker.io", "https://a.test", "invalid registry name"),
            ("images.mill", "https://a.test", "inside the cluster"),
            ("localhost:5000", "a.test", "expected https://"),
            ("ghcr.io", "http://a.test", "without TLS"),
            ("ghcr.io", "https://a.test?x", "only a repository prefix"),
            ("ghcr.io", "https://ada:hunter2@a.test", "must not contain a user"),
        ):
            block = f'cluster {{}}\nregistry "{name}" {{ mirrors = ["{url}"] }}'
            by_command = await admin.run("registry", "set", name, "--mirrors", url)
            for result in (by_command, await admin.apply(block)):
                assert result.code == 2
                assert reason in result.err
                assert "hunter2" not in result.err
        assert admin.state.registry_mirrors == {}


@pytest.mark.slow
async def test_access_blocks_replace_roles_and_end_the_sessions_of_changed_rules(connect) -> None:
    rule = 'access "shop" { group = ["team"]; project = ["shop", "cart"]; no_exec = true }\n'
    async with connect() as admin, run_oidc_provider(0) as provider:
        base = f'cluster {{}}\nui {{ issuer = "{provider.url}"; client_id = "mill" }}\n'
        result = await admin.apply(base + rule)
        assert result.code == 0, result.err
        assert (await admin.apply(base + rule)).out == "  no changes\n"
        assert (await admin.apply(await admin.export())).out == "  no changes\n"
        grant = Grant(rule="shop", projects=("cart", "shop"), no_exec=True)
        assert admin.state.ui_settings.access == (AccessRule(groups=("team",), grant=grant),)
        session = Token(id="t-ada", sha256="a" * 64, role="deploy", issuer=provider.url)
        session = limit_token_to_grants(replace(session, expires_ms=2**50), [grant])
        await admin.cluster.nodes[0].ledger.propose_command(c.CreateToken(session))
        assert (await admin.apply(base + rule.replace('"team"', '"team", "leads"'))).code == 0
        assert "t-ada" in admin.state.tokens
        for text, reason in (
            (base + rule.replace("; no_exec = true", ""), "pass --prune"),
            (base + 'access "shop" { group = ["team"] }', "it needs --project"),
            (base + rule.replace('"cart"', '""'), "invalid project name"),
            ("cluster {}\n" + rule, "the file still has `access` blocks"),
        ):
            assert reason in (await admin.apply(text)).err
        result = await admin.apply(base + rule.replace("; no_exec = true", ""), "--prune")
        assert "single sign-on sessions end: 1" in result.out
        assert "t-ada" not in admin.state.tokens
        assert (await admin.apply("cluster {}", "--prune")).code == 0
        assert admin.state.ui_settings.access == ()
        assert "need single sign-on" in (await admin.apply("cluster {}\n" + rule)).err
        assert (await admin.apply('cluster {}\nui { host = "mill.test" }\n' + rule)).code == 0
        assert admin.state.ui_settings.access


async def test_plan_says_what_a_removed_limit_allows_and_no_blank_list_removes_one(connect) -> None:
    limits = {
        'project = ["shop"]': "all projects",
        'environment = ["previews"]': "all environments",
        "no_exec = true": "shell access",
        'services = ["*-shop"]': "all services",
        'hosts = ["shop.test"]': "all hosts",
        'approvers = ["ada"]': "all users with the right to approve",
    }
    template = """cluster {}
ui { host = "mill.test" }
access "a" { group = ["team"]\n%s\n%s\n%s\n}
source "prod" {\n%s\n%s\ngate { approval = true\n%s\n}\n}
"""
    text = template % tuple(limits)
    async with connect() as admin, run_oidc_provider(0) as provider:
        text = text.replace('host = "mill.test"', f'issuer = "{provider.url}"; client_id = "mill"')
        assert (await admin.apply(text)).code == 0
        applied = await admin.export()
        for line, allowed in limits.items():
            result = await admin.apply(text.replace(line, ""))
            assert f".{line} → {allowed}  (needs --prune)" in result.out
            assert f"(and so allow {allowed})" in result.err
            for blank in ("[]", '[""]', '[" "]'):
                attribute = line.split()[0]
                result = await admin.apply(text.replace(line, f"{attribute} = {blank}"), "--prune")
                assert result.code or blank != "[]"
                assert re.search(rf"{attribute} += ", await admin.export()), blank
            assert (await admin.apply(text)).code == 0
        assert await admin.export() == applied
        assert "→" not in (await admin.apply("cluster {}", "--prune")).out


def generate_commands(draw: random.Random, issuer: str) -> list[list[str]]:
    """Return commands that give a cluster settings, with a random half of all options."""

    def some(*options: str) -> list[str]:
        return [word for option in options if draw.random() < 0.5 for word in option.split("|")]

    follows = draw.choice([[], ["--branch", "trunk"], ["--tags", "v*.*.*"]])
    forge = draw.choice([["gitea"], ["gitlab", "--forge-url", "https://api.example.com"]])
    return [
        [
            *("git", "add", "prod", "https://git.example.com/a/b.git", *follows),
            *("--forge-token", "token", "--forge", *forge),
            *some("--path|/deploy", "--poll|90s", "--secret-ref|token", "--no-force-push"),
            *some("--privileged", "--services|web,api-*", "--hosts|*.Example.com,tcp:5432"),
            *some("--var|tag=${git.tag}", '--var|a=say "x"\\', "--known-hosts|h ssh-ed25519 AAAA"),
            *some("--require-signed|keys"),
        ],
        ["git", "add", "zone", *some("--object-format|sha256")],
        [
            *("git", "add", "staging", "mill://zone", "--environment", "staging"),
            *some("--environment-host|staging.example.com", "--secrets|smtp.*,token"),
        ],
        [
            *("git", "gate", "prod", "--after", "staging", "--window", "* 9-15 * * 1-4"),
            *some("--checks|test (a, b),lint", "--after-requests|50", "--window|* 1 * * *"),
            *some("--timezone|Europe/Berlin", "--approval", "--approvers|ada,ben", "--protected"),
        ],
        [
            *("git", "previews", "zone", "--host", "*.preview.example.com"),
            *some("--branches|feature/*", "--max|2", "--lifetime|36h", "--secrets|token"),
            *some("--volumes|backup|--auth|token", "--max-capacity|10", "--tls-secret|token"),
        ],
        ["label", "node-2", "gpu"],
        [
            "folder",
            "set",
            "media",
            "/mnt/nas/m",
            "--nodes",
            "node-2",
            "--for",
            "a,b",
            *some("--mount|/mnt/nas"),
        ],
        [
            *("ui", "set", "--issuer", issuer, "--client-id", "mill", "--admin", "ops"),
            *some("--host|mill.example.com", "--secret|token", "--claim|teams", "--deploy|dev"),
            *some("--read|*", "--scope|groups"),
        ],
    ]


@pytest.mark.slow
async def test_export_recreates_the_settings_on_an_empty_cluster_and_on_another(connect) -> None:
    async with connect() as reused, run_oidc_provider(0) as provider:
        reused.cli.write("keys", "ssh-ed25519 AAAA ada\n")
        for seed in range(3):
            async with connect() as original, connect() as empty:
                for command in generate_commands(random.Random(seed), provider.url):
                    await original.check(*command)
                text = await original.export()
                original.cli.write("cluster.mill", text)
                await original.check("cluster", "plan", "--check")
                assert (await empty.apply(text)).code == 0
                assert await empty.export() == text
                for field in ("previews", "ui_settings"):
                    assert getattr(empty.state, field) == getattr(original.state, field)
                (copy,), (folder,) = (item.state.folders.values() for item in (empty, original))
                assert replace(copy, registration=folder.registration) == folder
                for name, source in original.state.sources.items():
                    assert empty.state.sources[name] == source
            text = text.replace('  object_format = "sha256"\n', "")  # it cannot change
            changed = await reused.apply(text, "--prune")
            assert changed.code == 0, changed.err
            assert (await reused.export()).split() == text.split()


@pytest.mark.parametrize(
    ("old", "new", "code", "message"),
    [
        ('"token"', '"missing"', 5, "cluster.mill:5:3"),
        ('after     = "staging"', 'after = "stagign"', 5, "cluster.mill:9:5"),
        ("max = 3", "max = 3000", 2, "cluster.mill:17:3"),
        ('"*.preview.example.com"', '"not a host"', 2, "cluster.mill:17:14"),
        ("protected", "protectd", 2, "did you mean `protected`?"),
        ("cluster {}", "", 2, "no `cluster` block"),
    ],
)
async def test_one_wrong_setting_changes_nothing(connect, old, new, code, message) -> None:
    async with connect() as admin:
        before = admin.state.index
        result = await admin.apply(FILE.replace(old, new))
        assert (result.code, admin.state.index) == (code, before), result.err
        assert message in result.err


@pytest.mark.slow
async def test_nothing_is_removed_and_no_gate_opens_without_prune(connect) -> None:
    async with connect() as admin:
        await admin.apply(FILE)
        applied = await admin.export()
        for old, new in (
            ('"test", "lint"', '"test"'),
            ('after     = "staging"', ""),
            ("9-15 * * 1-4", "* * * *"),
            ('approvers = ["ada", "ben"]', "approval = true"),
            ("protected = true", "protected = false"),
            ('"gpu", "ssd"', '"gpu"'),
            ('variables { replicas = "3" }', ""),
            ('previews { host = "*.preview.example.com"; max = 3 }', ""),
            (FILE, "cluster {}"),
        ):
            refused = await admin.apply(FILE.replace(old, new))
            assert (refused.code, "--prune" in refused.err) == (6, True), (old, refused.err)
            assert await admin.export() == applied
        tightened = FILE.replace('"lint"]', '"lint", "e2e"]').replace("max = 3", "max = 5")
        assert (await admin.apply(tightened)).code == 0
        assert (await admin.apply("cluster {}", "--prune")).code == 0
        assert await admin.export() == "cluster {}\n"


@pytest.mark.slow
async def test_manual_change_warns_raises_an_alarm_and_is_not_undone_unasked(connect) -> None:
    async with connect() as admin:
        assert (await admin.check("label", "node-2", "ssd")).err == ""
        await admin.apply(FILE)
        assert await admin.drift() == []
        created = await admin.check("token", "create", "--name", "ben", "--role", "admin", "--json")
        token = json.loads(created.out)["token"]
        manual = await admin.run("git", "set", "prod", "--branch", "fix", token=token)
        assert "departs from the applied cluster file in source.prod.branch" in manual.err
        (alarm,) = await admin.drift()
        assert "source.prod.branch (by ben)" in json.dumps(alarm)
        assert (await admin.run("cluster", "plan", "--check", token="read")).code == 1
        refused = await admin.apply(FILE, "--prune")
        assert (refused.code, "--overwrite" in refused.err) == (6, True)
        assert (await admin.apply(await admin.export())).code == 0
        assert await admin.drift() == []
        await admin.check("label", "node-2", "gpu", "--off")
        assert (await admin.apply(FILE, "--overwrite", "--prune")).code == 0
        assert (await admin.drift(), admin.state.sources["prod"].branch) == ([], "main")


async def test_plan_names_redeploys_and_ended_approvals_and_apply_resumes_nothing(connect) -> None:
    async with connect() as admin:
        await admin.apply(FILE)
        propose = admin.cluster.nodes[0].ledger.propose_command
        await propose(c.RecordSourcePoll(name="prod", status="synced", applied="b" * 40))
        for commit in ("b" * 40, "a" * 40):
            await propose(c.ApproveCommit("prod", commit, "ada"))
        await propose(c.RecordSourcePoll(name="prod", status="suspended"))
        assert len(admin.state.sources["prod"].gate_progress.approvals) == 2
        result = await admin.apply(FILE.replace('"3"', '"4"'))
        assert "source prod deploys its current commit again once it is resumed" in result.out
        assert "the approval of aaaaaaa for prod by ada ends" in result.out
        assert "the approval of bbbbbbb" not in result.out, "that commit already runs"
        assert admin.state.sources["prod"].status == "suspended"


async def test_certificate_is_accepted_as_by_the_command(connect) -> None:
    text = FILE.replace("max = 3", 'max = 3; tls_secret = "wild"')
    async with connect() as admin:
        result = await admin.apply(text)
        assert (result.code, result.err.count("certificate wild of")) == (0, 1), result.err
        for name in ("wild.crt", "wild.key"):
            await admin.cluster.nodes[0].ledger.propose_command(c.SetSecret(name, b"", b""))
        result = await admin.apply(text.replace("max = 3", "max = 4"))
        assert (result.code, "wild" in result.err) == (0, False), result.err


async def test_all_missing_secrets_are_reported_at_once(connect) -> None:
    text = FILE.replace('"token"', '"forge"; secret_ref = "git"')
    async with connect() as admin:
        result = await admin.apply(text.replace("max = 3", 'auth = "users"; tls_secret = "wild"'))
        assert result.code == 5
        assert "secrets git, forge, wild, users not found" in result.err


@pytest.mark.slow
async def test_apply_says_that_a_different_file_was_applied_since(connect) -> None:
    newer = FILE.replace('"ada", "ben"', '"ada"')
    async with connect() as admin:
        created = await admin.check("token", "create", "--name", "ben", "--role", "admin", "--json")
        ben = json.loads(created.out)["token"]
        for text in (FILE, newer):
            assert "different file" not in (await admin.apply(text)).err
        assert "since this one was applied" in (await admin.apply(FILE)).err
        admin.cli.write("cluster.mill", FILE.replace("max = 3", "max = 2"))
        assert (await admin.run("cluster", "apply", "--yes", token=ben)).code == 0
        result = await admin.apply(FILE.replace("max = 3", "max = 4"), "--json")
        assert "ben applied a different file at " in json.loads(result.out)["warnings"][0]


async def test_source_of_the_file_takes_the_name_of_a_preview(connect) -> None:
    async with connect() as admin:
        await admin.apply(FILE)
        source = Source(name="staging-eu", url="mill://staging")
        preview = Preview(parent_source="staging", ref="refs/heads/eu", slug="eu")
        await admin.cluster.nodes[0].ledger.propose_command(c.BeginPreview(source, preview))
        result = await admin.apply(FILE + 'source "staging-eu" { url = "https://git.test/eu" }')
        assert "preview staging-eu is deleted with its data" in result.out, result.err
        assert admin.state.preview_sources == {}
        assert admin.state.sources["staging-eu"].url == "https://git.test/eu"


async def test_plan_names_the_services_that_need_a_removed_label(connect) -> None:
    text = 'cluster {}\nnode "node-2" { labels = ["gpu"] }\nnode "later" { labels = ["gpu"] }'
    manifest = f'task "train" {{ image = "{PINNED}"; nodes = ["gpu"]; cpu = 0.1 }}'
    async with connect() as admin:
        await admin.apply(text)
        assert (await AdmissionCluster(admin.cluster).deploy(manifest)).status_code == 202
        result = await admin.apply("cluster {}", "--prune")
        assert result.err == "warning: train may no longer run on node-2, and has no other node\n"


async def test_plan_of_a_commit_shows_all_of_its_problems(offline: CliRunner) -> None:
    errors = [
        {"file": "app.mill", "line": 1, "column": 1, "message": f"{name} not found", "hint": ""}
        for name in ("first", "second")
    ]
    body = json.dumps(
        {
            "type": "about:blank",
            "title": "",
            "status": 422,
            "detail": "2 problems",
            "errors": errors,
        }
    )

    async def refuse(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"\r\n\r\n")
        writer.write(f"HTTP/1.1 422 \r\ncontent-length: {len(body)}\r\n\r\n{body}".encode())
        writer.close()

    async with await asyncio.start_server(refuse, "127.0.0.1") as server:
        offline.address = f"127.0.0.1:{server.sockets[0].getsockname()[1]}"
        result = await offline.run_async("plan", "--source", "shop")
    assert (result.code, result.err.count("not found")) == (2, 2), result.err


async def test_plan_says_that_a_renamed_source_gets_another_age_key(connect) -> None:
    async with connect() as admin:
        await admin.apply(FILE)
        await admin.check("git", "key", "prod")
        result = await admin.apply(FILE.replace('source "prod"', 'source "production"'))
        assert "source prod has an age key that no other source gets" in result.out


async def test_block_that_cannot_take_effect_is_refused(connect) -> None:
    labels = json.dumps([f"n{number}" for number in range(65)])
    async with connect() as admin:
        before = admin.state
        for block, message in (
            ('ui { admin = ["ops"] }', "`ui` has no `issuer`"),
            ('source "a" { url = "https://git.test/a/b"; forge = "gitea" }', "no forge token"),
            ('node "absent" { labels = ["big disk"] }', "invalid node name or label"),
            (f'node "absent" {{ labels = {labels} }}', "limit of 64 labels"),
        ):
            assert message in (await admin.apply("cluster { }\n" + block)).err
        assert admin.state == before


async def test_stale_plan_is_refused(connect) -> None:
    async with connect() as admin:
        api = admin.cluster.client(1)
        plan = (await api.post("/v1/cluster-file/plan", json={"text": FILE})).json()["plan"]
        await admin.check("label", "node-2", "gpu")
        response = await api.put("/v1/cluster-file", json={"text": FILE, "plan": plan})
        assert (response.status_code, admin.state.sources) == (409, {})


async def test_only_a_confirming_admin_applies_and_is_audited(connect, tmp_path: Path) -> None:
    async with connect() as admin:
        backend = admin.cluster.nodes[0].server.api.server_context.backend
        force_setattr(backend, "audit", AuditLog(tmp_path / "audit", admin.cluster.clock))
        admin.cli.write("cluster.mill", FILE)
        for role in ("read", "deploy"):
            assert (await admin.run("cluster", "apply", "--yes", token=role)).code == 4
        assert (await admin.run("cluster", "apply")).code == 6
        assert admin.state.sources == {}
        assert (await admin.run("cluster", "apply", stdin=b"y\n")).code == 0
        records = "".join(
            path.read_text() for path in (tmp_path / "audit").iterdir() if path.is_file()
        )
        assert admin.state.cluster_file.sha256 in records
        assert "add source.prod.gate.protected true" in records


async def test_plan_contacts_no_other_server(connect) -> None:
    """A `read` token chooses these addresses. Nothing listens there, so apply fails."""
    text = """cluster {}
    certificates { authority = "https://127.0.0.1:1/dir"; email = "a@b.test"; agree_tos = true }
    ui { issuer = "http://127.0.0.1:1"; client_id = "mill"; admin = ["ops"] }
    source "prod" { url = "ssh://git@127.0.0.1:1/a/b.git" }
    """
    async with connect() as admin:
        admin.cli.write("cluster.mill", text)
        before = admin.state.index
        plan = await admin.run("cluster", "plan", token="read")
        assert (plan.code, "--eab-kid" in plan.err) == (0, True), plan.err
        assert (await admin.apply(text)).code != 0
        assert admin.state.index == before


async def test_node_that_has_not_joined_is_remembered(connect) -> None:
    text = """cluster {}
    node "node-3" { labels = ["gpu"] }
    folder "media" { path = "/mnt/media"; nodes = ["node-3", "node-4"]; for = ["web"] }
    """
    async with connect() as admin:
        result = await admin.apply(text)
        assert (result.code, "node node-4 has not joined" in result.err) == (0, True), result.err
        await admin.cluster.nodes[0].ledger.propose_command(
            c.RegisterNode(
                name="node-3",
                number=3,
                api="127.0.0.1:1",
                agent="127.0.0.1:2",
                cpu_milli=1,
                memory_bytes=1,
                format=FORMAT,
            )
        )
        assert (admin.state.nodes["node-3"].labels, await admin.drift()) == (("gpu",), [])


async def test_example_validates_and_applies(connect) -> None:
    async with connect() as admin:
        assert (
            "the cluster's settings" in (await admin.check("validate", str(EXAMPLE_REPO_DIR))).out
        )
        await admin.check("secret", "set", "forge.token", "x")
        await admin.check("cluster", "apply", "--yes", str(EXAMPLE_REPO_DIR / "cluster.mill"))
        admin.cli.write("cluster.mill", "cluster { stor = 1 }")
        invalid = await admin.run("validate")
        assert (invalid.code, "cluster.mill:1:11" in invalid.err) == (2, True)


@pytest.mark.parametrize("pause", ["held", "suspended"])
async def test_renaming_a_paused_source_needs_overwrite(connect, pause: str) -> None:
    text = 'cluster {}\nsource "prod" { url = "https://github.com/team/shop.git" }\n'
    renamed = text.replace('"prod"', '"production"')
    async with connect() as admin:
        assert (await admin.apply(text)).code == 0
        propose = admin.cluster.nodes[0].ledger.propose_command
        await propose(c.RecordSourcePoll(name="prod", status="synced", applied="a" * 40))
        if pause == "suspended":
            await propose(c.SuspendSource("prod", "ada"))
        else:
            hold, origin = SourceDeployHold(source="prod", by="ada"), DeployTrigger(kind="rollback")
            index = await propose(c.StartDeploy(changes=(), origin=origin, budget_ms=1, hold=hold))
            for command in (c.CommitDeploy, c.FinishDeploy):
                await propose(command(f"d-{index}"))
        refused = await admin.apply(renamed, "--prune")
        assert (refused.code, list(admin.state.sources)) == (6, ["prod"])
        assert f"source prod, which is {pause}" in refused.err
        assert "--overwrite" in refused.err
        accepted = await admin.apply(renamed, "--prune", "--overwrite")
        assert (accepted.code, list(admin.state.sources)) == (0, ["production"])
        assert "by ada; that ends with it" in accepted.out
        assert "source production has the same repository" in accepted.out


async def test_file_that_takes_a_role_from_a_group_ends_the_sessions_of_that_role(connect) -> None:
    async with connect() as admin, run_oidc_provider(0) as oidc:
        roles = 'admin = ["ops"]; read = ["*"]'
        text = f'cluster {{}}\nui {{ issuer = "{oidc.url}"; client_id = "mill"; {roles} }}'
        assert (await admin.apply(text)).code == 0
        for role in ("admin", "read"):
            body = {"role": role, "name": role, "issuer": oidc.url, "expires": "12h"}
            assert (await admin.cluster.client().post("/v1/tokens", json=body)).is_success
        result = await admin.apply(text.replace("ops", "root"))
        assert "single sign-on sessions end: 1" in result.out
        assert [token.name for token in admin.state.tokens.values() if token.issuer] == ["read"]


async def test_applied_value_that_has_become_the_default_is_no_drift(connect) -> None:
    async with connect() as admin:
        await admin.apply(FILE)
        applied = admin.state.cluster_file
        key = BlockPath("previews", next(iter(admin.state.previews))).key
        settings = applied.settings | {key: applied.settings[key] | {"volumes": "empty"}}
        state = replace(admin.state, cluster_file=replace(applied, settings=settings))
        assert find_drift(state) == []
