"""The keys with a prefix that a listing, an export or a watch leaves out, so that its response can name them."""

from collections.abc import Iterator
from itertools import islice

from retinue.core.keyspace.sorted_keys import Ranges
from retinue.node.node import Node
from retinue.node.status.previews import key_text
from retinue.plumbing.settings import KEY_LIMIT_BYTES

NAMED_KEYS = 10
"""The most keys that a page names among those which it leaves out because they are not text keys."""

_NO_TEXT = f"not 1 to {KEY_LIMIT_BYTES} bytes of UTF-8"


def why_no_text(node: Node, name: str) -> str:
    """The sentence on a key that is empty, too long or not UTF-8, so that only Redis clients can use it."""
    return f"Key '{key_text(node.names, name)}' is {_NO_TEXT}."


def keys_without_text(node: Node, prefix: str, db: int) -> list[str]:
    """Sentences that name the first trusted keys with a prefix that are not text keys. The table must be sorted."""
    database = node.names.databases[db]
    if database.binary_prefix not in node.replica.log.rows.prefix_counts:
        return []
    names = [*islice(_names_in(node, [database.binary_range(prefix.encode())]), NAMED_KEYS + 1)]
    sentences = [why_no_text(node, name) for name in names[:NAMED_KEYS]]
    return [*sentences, f"Further keys are {_NO_TEXT}."] if len(names) > NAMED_KEYS else sentences


def other_databases(node: Node, prefix: str, db: int) -> list[int]:
    """The databases beside `db` that have a trusted key with a prefix. The table must be sorted."""
    others = (each for each in node.names.databases if each.number != db and node.replica.log.rows.count_of(each))
    return [each.number for each in others if any(_names_in(node, each.ranges(prefix.encode())))]


def _names_in(node: Node, ranges: Ranges) -> Iterator[str]:
    after: str | None = ""
    while after is not None:
        page = node.listings.page_in(ranges, after, NAMED_KEYS + 1)
        yield from (name for name, _ in page.items)
        after = page.next
