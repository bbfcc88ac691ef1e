"""Entity tags (ETags). A tag identifies one value, so an uncommitted value cannot use its version alone.

A committed version is final, and its tag is `"42"`. An uncommitted write can be lost in a take-over, and the next
leader then assigns its version again. Its tag `"42-3"` adds the epoch, in which each version is proposed only once.
"""

import re

_TAG = re.compile(rb'"([^"]*)"|([0-9]{1,19})')
_OWN = re.compile(rb"([0-9]{1,19})(?:-([1-9][0-9]{0,18}))?")

TAG_LIST = re.compile(rb'(?:W/)?(?:"[^"]*"|[0-9]{1,19})(?:[ \t]*,[ \t]*(?:W/)?(?:"[^"]*"|[0-9]{1,19}))*')


def entity_tag(version: int) -> str:
    """The `ETag` of a committed version."""
    return f'"{version}"'


def provisional_tag(version: int, epoch: int) -> str:
    """The `ETag` of a version that may still be lost. With epoch 0, as from `POST /replicate`, it never matches."""
    return f'"{version}-{epoch}"'


def parse_tags(header: bytes) -> list[tuple[int, int | None]]:
    """Version and epoch of each tag; the epoch is `None` for a committed version. Foreign tags are left out.

    A weak tag (`W/"42"`) counts too, because proxies that compress a response make its tag weak. `"0"` stands for
    an absent key.
    """
    found = (_OWN.fullmatch(quoted or bare) for quoted, bare in _TAG.findall(header))
    return [(int(tag[1]), int(tag[2]) if tag[2] else None) for tag in found if tag and (int(tag[1]) or not tag[2])]


def matches(header: bytes, version: int, epoch: int, *, committed: bool) -> bool:
    """Whether an `If-Match` or `If-None-Match` header matches this value."""
    tags = parse_tags(header)
    return header.strip() == b"*" or (version, epoch) in tags or (committed and (version, None) in tags)
