"""Check the variables and attributes that a Jinja template uses against Python's annotations.

Rendering finds a misspelled field only in the branches that a test reaches. This checker visits all
branches, and each macro with the arguments of each call. It does not check for None.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from collections.abc import Callable, Iterable
from functools import cache
from types import NoneType, UnionType
from typing import Any, Literal, NamedTuple, Union, get_args, get_origin, get_type_hints

from jinja2 import Environment, nodes
from jinja2.runtime import LoopContext
from msgspec import UnsetType

Types = list[Any]
"""The types that an expression can have, without None and UNSET. `object` has no attributes."""
Scope = dict[str, Types]

ELEMENT_PRESERVING_FILTERS = {"list", "reverse", "select", "selectattr", "rejectattr"}
ATTRIBUTE_FILTERS = {"selectattr", "rejectattr", "groupby", "map"}
MASKING_NAMES = {"default", "d", "defined", "undefined", "attr"}
"""Filters and tests that would hide a misspelled name."""


class _Macro(NamedTuple):
    node: nodes.Macro
    scope: Scope
    template: str


def _read_function_hints(function: Any) -> dict[str, Any]:
    """Return a function's annotations from its source, because mill's bytecode omits them."""
    (node,) = ast.parse(textwrap.dedent(inspect.getsource(function))).body
    arguments = (*node.args.args, *node.args.kwonlyargs)
    hints = {argument.arg: argument.annotation for argument in arguments} | {"return": node.returns}
    return {
        name: eval(ast.unparse(hint), function.__globals__) for name, hint in hints.items() if hint
    }


@cache
def get_attribute_types(kind: type) -> dict[str, Any]:
    """Return the annotation of each field, property and method of a class."""
    hints = dict.fromkeys(dir(kind), object)
    for name, member in inspect.getmembers(kind):
        if isinstance(member, property) and kind is not LoopContext:
            hints[name] = _read_function_hints(member.fget)["return"]
    if issubclass(kind, Exception):
        hints |= _read_function_hints(kind.__init__) | {"what": str}
    return hints | (get_type_hints(kind) if kind is not LoopContext else {"index0": int})


def expand(*annotations: Any) -> Types:
    """Return the alternatives of annotations."""
    types = []
    for annotation in annotations:
        if get_origin(annotation) in (Union, UnionType):
            types += expand(*get_args(annotation))
        elif annotation not in (None, NoneType, UnsetType):
            types.append(str if get_origin(annotation) is Literal else annotation)
    return types


def _join(types: Types) -> Any:
    return Union[tuple(types)] if types else None  # noqa: UP007


def _get_elements(types: Types, position: int | None = None) -> Types:
    """Return the types of a collection's elements, or of one position of a fixed tuple."""
    elements = []
    for kind in types:
        arguments = get_args(kind) or (object,)
        if get_origin(kind) is not tuple or arguments[-1] is ...:
            elements += expand(arguments[0])
        else:
            elements += expand(*(arguments if position is None else [arguments[position]]))
    return elements


class TemplateChecker:
    """Collects the errors of templates in `errors`."""

    def __init__(self, environment: Environment) -> None:
        self.errors: set[str] = set()
        self._environment = environment
        self._template = ""
        self._parse: Callable[[str], nodes.Template] = cache(self._parse_uncached)

    def check(self, template: str, variables: Iterable[type]) -> None:
        """Check a template whose variables are the fields of the given structs."""
        scope = {name: [object] for name in self._environment.globals}
        for struct in variables:
            hints = get_attribute_types(struct)
            scope |= {name: expand(hints[name]) for name in struct.__struct_fields__}
        self._blocks: dict[str, tuple[str, nodes.Block]] = {}
        self._visit_template(template, scope)

    def _parse_uncached(self, template: str) -> nodes.Template:
        source, _, _ = self._environment.loader.get_source(self._environment, template)
        return self._environment.parse(source)

    def _report(self, node: nodes.Node, message: str) -> None:
        self.errors.add(f"{self._template}:{node.lineno}: {message}")

    def _visit_template(self, template: str, scope: Scope) -> None:
        tree = self._parse(template)
        parent = tree.find(nodes.Extends)
        if parent is None:
            self._visit_in(template, tree.body, scope)
            return
        self._blocks |= {block.name: (template, block) for block in tree.find_all(nodes.Block)}
        self._visit_in(template, [n for n in tree.body if not isinstance(n, nodes.Block)], scope)
        self._visit_template(parent.template.value, scope)

    def _visit_in(self, template: str, body: Iterable[nodes.Node], scope: Scope) -> None:
        previous, self._template = self._template, template
        for node in body:
            self._visit(node, scope)
        self._template = previous

    def _visit(self, node: nodes.Node, scope: Scope) -> None:
        match node:
            case nodes.Expr():
                self._infer(node, scope)
            case nodes.Block():
                template, block = self._blocks.get(node.name, (self._template, node))
                self._visit_in(template, block.body, dict(scope))
            case nodes.Include():
                self._visit_template(node.template.value, dict(scope))
            case nodes.FromImport():
                imported = dict(scope)
                self._visit_template(node.template.value, imported)
                scope |= {name: imported[name] for name in node.names}
            case nodes.Macro():
                scope[node.name] = [_Macro(node, scope, self._template)]
            case nodes.Assign():
                self._bind(node.target, self._infer(node.node, scope), scope)
            case nodes.For():
                inner = scope | {"loop": [LoopContext]}
                self._bind(node.target, _get_elements(self._infer(node.iter, scope)), inner)
                self._visit_in(self._template, filter(None, (node.test, *node.body)), inner)
                self._visit_in(self._template, node.else_, scope)
            case _:
                self._visit_in(self._template, node.iter_child_nodes(), scope)

    def _bind(self, target: nodes.Node, types: Types, scope: Scope) -> None:
        if isinstance(target, nodes.Tuple):
            for position, item in enumerate(target.items):
                self._bind(item, _get_elements(types, position), scope)
        else:
            scope[target.name] = types

    def _infer(self, node: nodes.Node, scope: Scope) -> Types:
        match node:
            case nodes.Name():
                if node.name not in scope:
                    self._report(node, f"unknown variable {node.name}")
                return scope.get(node.name, [])
            case nodes.Const():
                return expand(type(node.value))
            case nodes.Getattr():
                return self._get_attribute(node, self._infer(node.node, scope), node.attr)
            case nodes.Getitem():
                return self._infer_item(node, scope)
            case nodes.Call():
                return self._infer_call(node, scope)
            case nodes.Filter() | nodes.Test():
                return self._infer_filter(node, scope)
            case nodes.Tuple() if node.items:
                return [tuple[tuple(_join(self._infer(item, scope)) for item in node.items)]]
            case nodes.Tuple():
                return []
            case nodes.CondExpr():
                self._infer(node.test, scope)
                branches = filter(None, (node.expr1, node.expr2))
                return [kind for branch in branches for kind in self._infer(branch, scope)]
            case nodes.Or() | nodes.Add():
                return self._infer(node.left, scope) + self._infer(node.right, scope)
            case _:
                for child in node.iter_child_nodes():
                    self._infer(child, scope)
                return [dict[object, object] if isinstance(node, nodes.Dict) else object]

    def _get_attribute(self, node: nodes.Node, types: Types, name: str) -> Types:
        results = []
        for kind in types:
            attributes = get_attribute_types(get_origin(kind) or kind)
            if name not in attributes:
                self._report(node, f"{kind.__name__} has no attribute {name}")
            results += expand(attributes.get(name))
        return results

    def _infer_item(self, node: nodes.Getitem, scope: Scope) -> Types:
        types = self._infer(node.node, scope)
        self._infer(node.arg, scope)
        if isinstance(node.arg, nodes.Slice):
            return types
        if all(get_origin(kind) is dict for kind in types):
            return expand(*(get_args(kind)[1] for kind in types))
        key = node.arg.value if isinstance(node.arg, nodes.Const) else None
        if isinstance(key, str):
            return self._get_attribute(node, types, key)
        return _get_elements(types, key)

    def _infer_call(self, node: nodes.Call, scope: Scope) -> Types:
        arguments = [self._infer(argument, scope) for argument in node.args]
        keywords = {keyword.key: self._infer(keyword.value, scope) for keyword in node.kwargs}
        for callee in self._infer(node.node, scope):
            if isinstance(callee, _Macro):
                names = [parameter.name for parameter in callee.node.args]
                given = dict(zip(names, arguments, strict=False)) | keywords
                inner = callee.scope | {name: given.get(name, []) for name in names}
                self._visit_in(callee.template, callee.node.body, inner)
        return [object]

    def _infer_filter(self, node: nodes.Filter | nodes.Test, scope: Scope) -> Types:
        types = self._infer(node.node, scope)
        arguments = [*node.args, *(keyword.value for keyword in node.kwargs)]
        for argument in arguments:
            self._infer(argument, scope)
        if node.name in MASKING_NAMES:
            self._report(node, f"`{node.name}` hides a misspelled name; test the value instead")
        if node.name in ATTRIBUTE_FILTERS:
            self._get_attribute(node, _get_elements(types), arguments[0].value)
        if node.name == "groupby":
            return [list[tuple[object, _join(types)]]]
        return types if node.name in ELEMENT_PRESERVING_FILTERS else [object]
