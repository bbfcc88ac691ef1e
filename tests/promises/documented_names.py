"""The reader of `documented_names.ini`, whose first lines explain its format."""

import configparser
import re
from dataclasses import dataclass, field
from pathlib import Path

LIST = Path(__file__).with_suffix(".ini")
NAME_WITH_SIGNATURE = re.compile(r"([^\s(]+)(\([^)]*\))?")


@dataclass(frozen=True)
class Name:
    """A documented name, such as the flag `--ttl` of the owner `put`. Without a `word`, it is the owner itself."""

    kind: str
    owner: str
    word: str = ""
    signature: str = field(default="", compare=False)
    is_async: bool = False

    def __str__(self):
        return f"[{self.kind}] {self.owner}: {self.word}".removesuffix(": ")


KINDS_WITH_NAMED_OWNERS = ("python", "subcommands", "routes")
"""In these kinds, an owner is a documented name too. In the others, it only says where the names are found."""


def parse_names(text):
    """The names in a text of the list, in their order."""
    parser = configparser.ConfigParser(delimiters=":", interpolation=None)
    parser.optionxform = str  # The default would turn the owners into lower case.
    parser.read_string(text)
    names = []
    for kind in parser.sections():
        for owners, words in parser.items(kind):
            for owner in owners.split(", "):
                names += _names_of_owner(kind, owner, words)
    return list(dict.fromkeys(names))


def _names_of_owner(kind, owner, words):
    is_async = owner.startswith("async ")
    owner = owner.removeprefix("async ")
    if kind in KINDS_WITH_NAMED_OWNERS:
        yield Name(kind, owner)
    for word, signature in NAME_WITH_SIGNATURE.findall(words):
        yield Name(kind, owner, word, signature, is_async)
