"""Tests for checks across all files of a manifest (rules 1, 6, 9, 10, 14), and for source
positions.
"""

from __future__ import annotations

import pytest

from reconciler.language.read import SourcePosition, read_manifest
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.language.spec import TaskSpec, can_update_without_replacing_containers, spec_hash
from tests.language.manifests import (
    SAMPLE_MANIFEST,
    problem_position,
    read_single_problem,
    read_texts,
)


def service_text(name: str, body: str = "") -> str:
    return f'service "{name}" {{ image = "a"; {body} }}\n'


def test_file_order_does_not_affect_manifest():
    first, second = service_text("a", 'depends_on = ["b"]').encode(), service_text("b").encode()
    forward = read_manifest({"1.mill": first, "2.mill": second})
    backward = read_manifest({"2.mill": second, "1.mill": first})
    assert forward.problems == ()
    assert forward == backward
    assert [service.name for service in forward.manifest.services] == ["a", "b"]


def test_duplicate_name_across_files_is_rejected():
    problem = read_single_problem(service_text("a"), 'task "a" { image = "a" }')
    assert problem.message == "the name `a` is already used by the service at a.mill:1"
    assert problem_position(problem) == ("b.mill", 1, 6)


def test_problems_of_all_files_are_reported_together_in_order():
    result = read_texts(
        'service "x" {\n  port = 0\n  cpu = 0\n}\n', "a = ", service_text("y", "ports = 1")
    )
    assert [(problem_position(problem), problem.message) for problem in result.problems] == [
        (("a.mill", 1, 1), "a service requires `image`"),
        (("a.mill", 2, 10), "`port` must be a whole number from 1 to 65535"),
        (("a.mill", 3, 9), "`cpu` must be from 0.01 to 1024 cores"),
        (("b.mill", 1, 4), "unexpected end of the file"),
        (("c.mill", 1, 28), "unknown attribute `ports`"),
    ]


def test_syntax_error_suppresses_undefined_name_errors_in_other_files():
    problem = read_single_problem(
        service_text("a", 'depends_on = ["b"]; command = ["${var.x}", "${service.b.address}"]'),
        'service "b" { image = }',
    )
    assert problem.file == "b.mill"


def test_problems_beyond_fifty_are_only_counted():
    result = read_texts("\n".join(f"a{n} = 1" for n in range(73)))
    assert (len(result.problems), result.omitted) == (50, 23)
    with pytest.raises(InvalidManifestError) as caught:
        result.require_valid()
    assert caught.value.status == 422
    assert caught.value.what.startswith("the manifest has 73 problems; the first: ")
    assert caught.value.at == "a.mill:1:1"
    assert caught.value.problems == result.problems


def test_dependency_cycle_is_reported_once():
    problem = read_single_problem(
        service_text("a", 'depends_on = ["b"]')
        + service_text("b", 'depends_on = ["c"]')
        + service_text("c", 'depends_on = ["a"]')
        + service_text("d", 'depends_on = ["a"]')
    )
    assert problem.message == "dependency cycle: a → b → c → a"
    assert (problem.line, problem.column) == (3, 42)


def test_self_dependency_is_reported_as_cycle():
    assert read_single_problem(service_text("a", 'depends_on = ["a"]')).message.endswith(": a → a")


@pytest.mark.slow
def test_dependency_chain_of_1000_services_is_valid():
    text = "".join(service_text(f"s{n}", f'depends_on = ["s{n + 1}"]') for n in range(999))
    assert read_texts(text + service_text("s999")).problems == ()


@pytest.mark.parametrize(
    ("texts", "message", "hint"),
    [
        (
            [service_text("api") + service_text("b", 'depends_on = ["apo"]')],
            "which is not a service in this manifest",
            "`api`",
        ),
        (
            ['task "t" { image = "a" }', service_text("b", 'depends_on = ["t"]')],
            "which does not run before services",
            "run =",
        ),
        (
            [service_text("w") + service_text("b", 'env { A = "${service.w.address}" }')],
            "has no `port`",
            "port = N",
        ),
        (
            [service_text("b", 'command = ["${service.w.address}"]')],
            "service `w` not found in this manifest",
            "env",
        ),
        ([service_text("b", 'env { A = "${service.B.address}" }')], "invalid service name", ""),
        ([service_text("b", 'env { A = "${var.tag}" }')], "unknown variable `tag`", "declare it"),
        (
            ['variables { tag = "1" }', service_text("b", 'user = "${var.tga}"')],
            "unknown variable",
            "`tag`",
        ),
        (
            [service_text("b", 'user = "${secret(x)}"')],
            "only in env values and file content",
            "logs",
        ),
        ([service_text("b", 'env { A = "${secret(-x)}" }')], "invalid secret name", "letters"),
        ([service_text("b", 'env { A = "${other.x}" }')], "unknown reference `${other.x}`", "$${"),
        (
            [
                service_text("a", 'port = 1; route "x" { }'),
                service_text("b", 'port = 1; route "X" { path = "/" }'),
            ],
            "the route x/ is already used by service `a` at a.mill:1",
            "",
        ),
        (
            [service_text("a", 'port = 1; route "x" { path = "/a" }; route "x" { path = "/a/" }')],
            "the route x/a is already used",
            "",
        ),
        (
            [
                service_text("a", 'port = 1; listen "tcp" { port = 9 }'),
                service_text("b", 'port = 1; listen "tcp" { port = 9 }'),
            ],
            "the edge port tcp 9 is already used by service `a` at a.mill:1",
            "",
        ),
        (
            [
                service_text("a", 'volume "v" { path = "/v"; size = "1G" }'),
                service_text("b", 'volume "v" { path = "/v"; size = "2G" }'),
            ],
            "has a different size in `a`",
            "same",
        ),
        (['image = "x"'], "is outside any block", "into a service"),
        (['servce "x" { }'], "unknown block `servce`", "`service`"),
        (["env { }"], "unknown block `env`", "into a service"),
        (['service { image = "a" }'], "`service` takes one name, not 0", ""),
        (['service web { image = "a" }'], "must be quoted", '"web"'),
        (['variables "x" { }'], "`variables` takes no name", ""),
        (["variables { a = [1] }"], "`a` must be a string, not a list", ""),
        (['variables { a = "${var.b}"; b = "" }'], "must be plain text", ""),
        (['variables { a = "1" }', 'variables { a = "1" }'], "already declared at a.mill:1", ""),
    ],
)
def test_invalid_reference_or_top_level_statement_is_reported(texts, message, hint):
    problem = read_single_problem(*texts)
    assert message in problem.message
    assert hint in problem.hint


def test_secret_and_external_service_references_are_listed_with_positions():
    result = read_texts(
        service_text(
            "b", 'registry_auth = "ghcr"; env { A = "${secret(k)}${service.far.address}" }'
        )
    )
    assert result.problems == ()
    assert [
        (reference.kind, reference.owner, reference.name, reference.field, reference.position)
        for reference in result.references
    ] == [
        ("secret", "b", "ghcr", "registry_auth", SourcePosition("a.mill", 1, 44)),
        ("secret", "b", "k", "env.A", SourcePosition("a.mill", 1, 63)),
        ("service", "b", "far", "env.A", SourcePosition("a.mill", 1, 75)),
    ]


def test_address_outside_env_and_files_is_resolved_at_read_time():
    result = read_texts(
        service_text("db", "port = 5432"),
        service_text("b", 'command = ["-x", "${service.db.address}"]'),
    )
    assert result.manifest.services[0].command == ("-x", "db.mill:5432")


def test_variables_are_expanded_and_can_be_overridden():
    text = (
        'variables { tag = "v1"; host = "a.b" }\nservice "s" {\n image = "i:${var.tag}"\n'
        'port = 1; route "${var.host}" { } }'
    )
    assert read_texts(text).manifest.services[0].image == "i:v1"
    changed = read_texts(text, tag="v2", host="c.d").manifest.services[0]
    assert (changed.image, changed.routes[0].host) == ("i:v2", "c.d")


def test_variable_can_be_part_of_secret_or_service_name():
    text = (
        'variables { env = "test" }\n'
        + service_text("db-${var.env}", "port = 5432")
        + "\n"
        + service_text(
            "web",
            'command = ["${service.db-${var.env}.address}"]\n'
            'env { A = "x-${secret(db-${var.env}.url)}"; B = "${service.db-${var.env}.address}" }',
        )
    )
    for env in ("test", "prod"):
        web = next(s for s in read_texts(text, env=env).manifest.services if s.name == "web")
        assert web.command == (f"db-{env}.mill:5432",)
        assert [part.name for v in web.env for part in v.value if hasattr(part, "name")] == [
            f"db-{env}.url"
        ]
        assert web.env[1].value[0].service == f"db-{env}"


@pytest.mark.parametrize(
    ("inner", "message"),
    [
        ("${secret(a${secret(b)})}", "unknown reference"),
        ("${secret(a${service.b.address})}", "is not allowed inside a name"),
        ("${secret(a${var.odd})}", "invalid secret name"),
        ("${service.a${var.odd}.address}", "invalid service name"),
        ("${secret(a${var.nope})}", "unknown variable"),
        ("${secret(a${var.odd}", "is not closed"),
    ],
)
def test_invalid_nested_reference_is_reported(inner, message):
    problem = read_single_problem(
        'variables { odd = " x" }\n' + service_text("s", f'env {{ A = "{inner}" }}')
    )
    assert message in problem.message


def test_override_of_undeclared_variable_is_reported_at_variables_block():
    problem = read_single_problem('# x\nvariables { tag = "1" }\n', tga="2")
    assert problem.message == "variable `tga` is set, but no file declares it"
    assert (problem.hint, problem_position(problem)) == ("did you mean `tag`?", ("a.mill", 2, 1))


def test_variable_value_is_not_expanded_recursively():
    text = 'variables { v = "x" }\n' + service_text("s", 'env { A = "${var.v}" }')
    result = read_texts(text, v="${secret(db)}")
    assert result.references == ()
    assert result.manifest.services[0].env[0].value[0].text == "${secret(db)}"


def test_variable_expansion_is_limited_to_2_mib():
    env = ";".join(f'A{n} = "{"${var.v}" * 10}"' for n in range(60))
    result = read_texts(
        'variables { v = "%s" }\n' % ("x" * 4000) + service_text("s", f"env {{ {env} }}")
    )
    assert "exceeds the limit of 2 MiB" in result.problems[0].message


def test_field_position_is_found_by_manifest_name_or_spec_name():
    result = read_texts(SAMPLE_MANIFEST)
    assert result.field_position("web") == SourcePosition("a.mill", 1, 1)
    assert (
        result.field_position("web", "cpu")
        == result.field_position("web", "cpu_milli")
        == SourcePosition("a.mill", 3, 30)
    )
    assert result.field_position("web", "health.path") == SourcePosition("a.mill", 4, 12)
    assert result.field_position("web", "routes") == SourcePosition("a.mill", 5, 3)
    assert result.field_position("web", "route.app.example.com/") == SourcePosition("a.mill", 5, 3)
    assert result.field_position("api", "env.DATABASE_URL") == SourcePosition("a.mill", 11, 9)
    assert (
        result.field_position("api", "replicas")
        == result.field_position("api")
        == SourcePosition("a.mill", 8, 1)
    )


def test_specs_are_listed_in_source_order():
    assert [spec.name for spec in read_texts(SAMPLE_MANIFEST).specs_in_source_order()] == [
        "web",
        "api",
    ]


def test_invalid_service_does_not_prevent_reading_others():
    result = read_texts(service_text("a"), service_text("b", "cpu = 0"), service_text("c"))
    assert [service.name for service in result.manifest.services] == ["a", "c"]


@pytest.mark.parametrize(
    ("left", "right"),
    [
        ('cpu = 1; memory = "512M"', "memory = 512000000\ncpu = 1.0"),
        ('env { A = "1"; B = "2" }', 'env {\n  B = "2" # two\n  A = "\\u0031"\n}'),
        ('env { A = "a\\nb\\n" }', "env { A = <<E\na\nb\nE\n}"),
        ('env { A = "a\\n b\\n" }', "env { A = <<-E\n    a\n     b\n  E\n}"),
        ('bake = "90s"', 'bake = "1m30s"'),
        (
            'port = 1; route "a" { }; route "b" { }',
            'port = 1; route "B" { path = "/" }; route "a" { }',
        ),
        ("port = 1", "port = 1; health { tcp = true }; replicas = 1"),
        ('tmpfs = ["/a", "/b"]', 'tmpfs = ["/b/", "/a"]'),
        ('file "/a" { content = ""; mode = "444" }', 'file "/a" { content = "" }'),
        ('env { A = "$${x}%%{y}" }', 'env { A = "\\u0024{x}\\u0025{y}" }'),
    ],
)
def test_equivalent_manifests_have_same_hash(left, right):
    first, second = (
        read_texts(service_text("s", body)).manifest.services[0] for body in (left, right)
    )
    assert spec_hash(first) == spec_hash(second)


def test_line_endings_and_bom_do_not_change_hash():
    text = service_text("s", "env { A = <<E\nx\ny\nE\n}")
    plain, dos = read_texts(text), read_texts("\ufeff" + text.replace("\n", "\r\n"))
    assert spec_hash(plain.manifest.services[0]) == spec_hash(dos.manifest.services[0])
    assert plain.positions == dos.positions


def test_argument_order_changes_hash():
    first, second = (
        read_texts(service_text("s", body)).manifest.services[0]
        for body in ('command = ["a", "b"]', 'command = ["b", "a"]')
    )
    assert spec_hash(first) != spec_hash(second)
    assert not can_update_without_replacing_containers(first, second)


@pytest.mark.slow
def test_more_than_1000_services_are_rejected():
    result = read_texts("".join(service_text(f"s{n}") for n in range(1001)))
    assert [problem.message for problem in result.problems] == [
        "the manifest exceeds the limit of 1000 services"
    ]
    assert result.problems[0].line == 1001


@pytest.mark.slow
def test_manifest_with_1000_large_services_is_valid():
    env = "; ".join(f'KEY_{n} = "{"x" * 30}"' for n in range(35))
    files = {
        f"{index:02}.mill": "".join(
            service_text(f"s{n}", f"port = 80; env {{ {env} }}")
            for n in range(index * 100, index * 100 + 100)
        ).encode()
        for index in range(10)
    }
    result = read_manifest(files)
    assert result.problems == ()
    assert len(result.manifest.services) == 1000


def test_empty_manifest_is_valid():
    assert read_texts().require_valid() == read_texts("# nothing\n").require_valid()


def test_hash_of_a_spec_does_not_depend_on_the_class_that_declares_a_field() -> None:
    spec = TaskSpec(
        name="a", image="a", network="n", init=True, privileged=True, nodes=("n",), groups=("g",)
    )
    assert spec_hash(spec) == "87d564d065f462d9e45bdaebe425765aafe85b61e7b714765f91739ebe9bfb6c"
