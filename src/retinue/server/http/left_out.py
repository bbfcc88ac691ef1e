"""The sentences with which a listing, an export or a watch names the keys that it leaves out as no text keys."""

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
    names = node.listings.names_without_text(prefix, db, NAMED_KEYS + 1)
    sentences = [why_no_text(node, name) for name in names[:NAMED_KEYS]]
    return [*sentences, f"Further keys are {_NO_TEXT}."] if len(names) > NAMED_KEYS else sentences
