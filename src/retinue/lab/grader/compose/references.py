"""The files that a compose file makes Compose read, of which `docker compose config` leaves no reliable trace."""

from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import yaml

from retinue.errors import SettingsError

LIMIT_BYTES = 1 << 20
MAX_DEPTH = 100

_LOADER = getattr(yaml, "CSafeLoader", yaml.SafeLoader)  # libyaml, of which Compose's parser is a port


class References(NamedTuple):
    """What a compose file refers to."""

    paths: dict[str, list[str]]
    """The `env_file`s and `label_file`s of each service, as they are written."""
    merges_files: bool
    """Whether the file includes or extends other compose files."""


class _Node:
    """A YAML node: a scalar, a sequence, or a mapping whose children are keys and values in turn."""

    def __init__(self, event: yaml.Event) -> None:
        self.text = event.value if isinstance(event, yaml.ScalarEvent) else ""
        self.is_mapping = isinstance(event, yaml.MappingStartEvent)
        self.children: list[_Node] = []


def references_of(file: Path) -> References:
    """Find the files that a compose file refers to, even in values that others override. Raises `SettingsError`."""
    documents = _documents(file)
    paths: dict[str, list[str]] = {}
    merges_files = any(each.text not in ("", "null", "~") or each.children for each in _values(documents, "include"))
    for name, service in _fields(_values(documents, "services")):
        entries = _items([*_values([service], "env_file"), *_values([service], "label_file")])
        paths.setdefault(name, []).extend(each.text for each in (*entries, *_values(entries, "path")) if each.text)
        merges_files |= bool(_values(_values([service], "extends"), "file"))
    return References(paths, merges_files)


def _documents(file: Path) -> list[_Node]:
    """Parse a YAML file into one tree of nodes for each of its documents.

    PyYAML's own composer is not used: unlike Compose, it would refuse an anchor that is defined twice.
    """
    opened, anchors = [_Node(yaml.StreamStartEvent())], dict[str | None, _Node]()
    try:
        if not file.is_file() or file.stat().st_size > LIMIT_BYTES:
            raise _unreadable(file, f"it is not a file of at most {LIMIT_BYTES >> 20} MiB")
        for event in yaml.parse(file.read_bytes(), _LOADER):
            if isinstance(event, yaml.CollectionEndEvent):
                opened.pop()
            elif isinstance(event, yaml.AliasEvent):
                if event.anchor not in anchors:
                    raise _unreadable(file, f"the anchor &{event.anchor} is not defined")
                opened[-1].children.append(anchors[event.anchor])
            elif isinstance(event, yaml.ScalarEvent | yaml.CollectionStartEvent):
                if (event.tag or "").endswith("binary"):
                    raise _unreadable(file, "it has a !!binary value")
                if len(opened) > MAX_DEPTH:
                    raise _unreadable(file, f"it is nested more than {MAX_DEPTH} levels deep")
                node = anchors[event.anchor] = _Node(event)
                opened[-1].children.append(node)
                opened += [node] if isinstance(event, yaml.CollectionStartEvent) else []
    except yaml.MarkedYAMLError as error:
        line = f"line {error.problem_mark.line + 1}: " if error.problem_mark else ""
        raise _unreadable(file, f"{line}{error.problem}") from None
    except yaml.YAMLError:
        raise _unreadable(file, "it is not text in UTF-8 or UTF-16") from None
    except OSError as error:
        raise _unreadable(file, str(error.strerror)) from None
    return opened[0].children


def _unreadable(file: Path, why: str) -> SettingsError:
    return SettingsError(f"The check cannot read {file.name} ({why}): correct the file.")


def _items(nodes: Iterable[_Node]) -> list[_Node]:
    """These YAML nodes, with each sequence replaced by its items."""
    return [item for node in nodes for item in ([node] if node.is_mapping or node.text else node.children)]


def _fields(nodes: Iterable[_Node]) -> list[tuple[str, _Node]]:
    """The keys and values of the mappings among these nodes, and of those that `<<` merges into them."""
    fields, waiting, seen = [], [*nodes], set()
    while waiting:
        if (node := waiting.pop()).is_mapping and node not in seen:
            seen.add(node)
            for key, value in zip(node.children[::2], node.children[1::2], strict=True):
                if key.text == "<<":
                    waiting += _items([value])
                else:
                    fields.append((key.text, value))
    return fields


def _values(nodes: Iterable[_Node], key: str) -> list[_Node]:
    return [*dict.fromkeys(value for name, value in _fields(nodes) if name == key)]
