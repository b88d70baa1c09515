"""Compares the fields of an SDK's request types with a table that says what the server does with each.

A path names a field: `reasoning.effort`. Lists and maps add nothing to it. An object with a literal `type`, or else a
literal `role`, adds that value in brackets: `input[function_call].name`. In a table, `a.{b,c}` means `a.b` and `a.c`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

from typing_extensions import get_args, get_origin, get_type_hints, is_typeddict

DISCRIMINATORS = ("type", "role")


@dataclass(frozen=True)
class Table:
    """What the server does with each field. The parents of a listed path need no entry."""

    # The server honors the field. Each field below it needs an entry of its own.
    applied: Sequence[str] = ()
    # The model sees the field as JSON text. The entry covers all fields below it.
    as_text: Sequence[str] = ()
    # The server answers 400 and names the field. The entry covers all fields below it.
    refused: Sequence[str] = ()
    # The field does not change what the model sees. The entry covers all fields below it.
    no_effect: Sequence[str] = ()
    # Below each key, a field without an entry of its own is classified as the same field below the value.
    same_as: Mapping[str, str] = field(default_factory=dict)


def problems(table: Table, *request_types: Any) -> list[str]:
    """One line for each field that the table lacks, and for each entry that is stale or is there twice."""
    paths = fields(*request_types)
    entries = expand([*table.applied, *table.as_text, *table.refused, *table.no_effect])
    covering = set(expand([*table.as_text, *table.refused, *table.no_effect]))
    named = {parent for entry in [*entries, *table.same_as] for parent in lineage(entry)}
    known: set[str] = set()
    unclassified: set[str] = set()
    for path in paths:
        names = list(aliases(path, table.same_as))
        known.update(names)
        if not any(name in named or covering.intersection(lineage(name)) for name in names):
            unclassified.add(path)
    outermost = [path for path in unclassified if unclassified.isdisjoint(lineage(path)[:-1])]
    return sorted(
        [f"unclassified: {path}" for path in outermost]
        + [f"stale: {entry}" for entry in [*entries, *table.same_as] if entry not in known]
        + [f"listed twice: {entry}" for entry in set(entries) if entries.count(entry) > 1]
    )


def fields(*request_types: Any) -> set[str]:
    """The paths of all fields in these TypedDicts. A recursive type is followed once."""
    return {path for request_type in request_types for path in walk(request_type, "", ())}


def expand(entries: Iterable[str]) -> list[str]:
    """The paths that entries with braces stand for. Braces do not nest."""
    paths = []
    for entry in entries:
        group = re.search(r"\{([^{}]*)\}", entry)
        if group is None:
            paths.append(entry)
            continue
        for choice in group[1].split(","):
            paths += expand([entry[: group.start()] + choice.strip() + entry[group.end() :]])
    return paths


def walk(annotation: Any, path: str, enclosing: tuple[Any, ...]) -> Iterator[str]:
    if annotation in enclosing or get_origin(annotation) is Literal:
        return
    if hasattr(annotation, "__value__"):
        # A `TypeAliasType`, which SDKs use for recursive unions.
        yield from walk(annotation.__value__, path, (*enclosing, annotation))
        return
    if not is_typeddict(annotation):
        for argument in get_args(annotation):
            yield from walk(argument, path, enclosing)
        return
    hints = get_type_hints(annotation)
    variants = [path]
    discriminator = next((name for name in DISCRIMINATORS if literals(hints.get(name))), None)
    if path and discriminator:
        variants = [f"{path}[{value}]" for value in literals(hints.pop(discriminator))]
        yield from variants
    for variant in variants:
        for name, hint in hints.items():
            child = f"{variant}.{name}" if variant else name
            yield child
            yield from walk(hint, child, (*enclosing, annotation))


def literals(annotation: Any) -> list[Any]:
    """The values of a `Literal`, or of those in a union."""
    if get_origin(annotation) is Literal:
        return list(get_args(annotation))
    return [value for argument in get_args(annotation) for value in literals(argument)]


def lineage(path: str) -> list[str]:
    """A path's parents, and the path itself last: `a`, `a[b]`, `a[b].c`."""
    return [path[: step.end()] for step in re.finditer(r"\[[^]]*]|[^.[]+", path)]


def aliases(path: str, same_as: Mapping[str, str]) -> Iterator[str]:
    """A path, and the paths whose entries apply to it."""
    yield path
    for parent in lineage(path):
        if parent in same_as:
            yield from aliases(same_as[parent] + path[len(parent) :], same_as)
