from __future__ import annotations

from hypothesis import strategies as st

# String fragments as (source text between the quotes, decoded text).
_STRING_FRAGMENTS = st.lists(
    st.sampled_from(
        [
            *(
                (char, char)
                for char in (
                    "a",
                    ";",
                    "{",
                    "}",
                    "[",
                    "#",
                    "/",
                    "/*",
                    "=",
                    ",",
                    " ",
                    "é",
                    "😀",
                    "$ ",
                    "% ",
                    "'",
                    "<<E",
                )
            ),
            ('\\"', '"'),
            ("\\\\", "\\"),
            ("\\n", "\n"),
            ("\\u0041", "A"),
            ("$${", "${"),
            ("%%{", "%{"),
        ]
    ),
    max_size=8,
)
_QUOTED_STRINGS = _STRING_FRAGMENTS.map(
    lambda fragments: f'"{"".join(encoded for encoded, _ in fragments)}"'
)
_COMMENTS = st.sampled_from(["", "", "", " # why; not { ", " // x", " /* a; } */"])
_STATEMENT_SEPARATORS = st.sampled_from(
    [
        "\n",
        "\n",
        " # why; not {\n",
        " /* a; } */; ",
        "\n\n",
        "\n\n\n",
        "\n# own line\n",
        "\n/* two\n  lines */\n",
        "; ",
        ";",
        " ; ; ",
        "; /* between */ ",
    ]
)


@st.composite
def service_attributes(draw) -> list[str]:
    """Generate distinct service attributes with random spacing."""
    strings = st.lists(_QUOTED_STRINGS, max_size=3)
    choices = {
        "cpu": st.sampled_from(["1", "0.5", "2e0"]),
        "memory": st.just('"64M"'),
        "replicas": st.integers(0, 9).map(str),
        "read_only": st.sampled_from(["true", "false"]),
        "command": strings.map(lambda items: f"[{', '.join(items)}]")
        | strings.map(lambda items: "[ # list\n" + ",\n".join(items) + "\n]")
        | st.just("[<<E\n x ; y\nE\n]"),
        "user": st.just('"me"'),
        "bake": st.just('"1m30s"'),
    }
    names = draw(st.lists(st.sampled_from(sorted(choices)), unique=True))
    space = st.sampled_from(["", " ", "  ", "\t"])
    return [f"{name}{draw(space)}={draw(space)}{draw(choices[name])}" for name in names]


@st.composite
def service_bodies(draw) -> list[str]:
    """Generate a service's statements: attributes and blocks in random order."""
    statements = [*draw(service_attributes()), 'image = "a"', "port=80"]
    if draw(st.booleans()):
        keys = draw(st.lists(st.sampled_from("ABC"), unique=True))
        inner = [f"{key} = {draw(_QUOTED_STRINGS)}" for key in keys]
        statements.append(
            "env {"
            + draw(st.sampled_from([" ", "\n", " # in\n"]))
            + draw(st.sampled_from(["; ", "\n"])).join(inner)
            + " }"
        )
    if draw(st.booleans()):
        statements.append('route "a.b" { path = "/x" }')
    if draw(st.booleans()):
        statements.append('file "/f" { content = <<-T\n      text ; # no\n    T\n}')
    return draw(st.permutations(statements))


@st.composite
def manifest_texts(draw) -> str:
    parts = []
    for name in draw(st.lists(st.sampled_from(["a", "b", "c"]), unique=True, max_size=3)):
        body = draw(service_bodies())
        inner = "".join(
            statement.replace('"a.b"', f'"{name}.b"') + draw(_STATEMENT_SEPARATORS)
            for statement in body
        )
        head = draw(st.sampled_from(["", "# head\n", "/* head */ "]))
        parts.append(
            f'{head}service  "{name}"{{{draw(st.sampled_from([" ", chr(10)]))}{inner}}}'
            + draw(_COMMENTS)
        )
    return "\n".join(parts)
