"""The optional first line of a script: `#!lua flags=no-writes,allow-stale`."""

from retinue.server.resp.protocol.replies import CommandError

FLAGS = frozenset({"no-writes", "allow-oom", "allow-stale", "no-cluster", "allow-cross-slot-keys"})
_LINE_LIMIT_BYTES = 1024


def flags_of(source: bytes) -> frozenset[str]:
    """The flags that a script declares; `CommandError` if its shebang is wrong."""
    if not source.startswith(b"#!"):
        return frozenset()
    end = source.find(b"\n", 0, _LINE_LIMIT_BYTES)
    if end < 0:
        raise CommandError("ERR Invalid script shebang")
    engine, *options = (word.decode("utf-8", "surrogateescape") for word in source[:end].split())
    if engine != "#!lua":
        raise CommandError(f"ERR Unexpected engine in script shebang: {engine}")
    flags: list[str] = []
    for option in options:
        if not option.startswith("flags="):
            raise CommandError(f"ERR Unknown lua shebang option: {option}")
        if names := option.removeprefix("flags="):
            flags += names.split(",")
    for flag in flags:
        if flag not in FLAGS:
            raise CommandError(f"ERR Unexpected flag in script shebang: {flag}")
    return frozenset(flags)


def body_of(source: bytes) -> bytes:
    """The Lua text of a script, with its line numbers unchanged; `CommandError` if its shebang is wrong."""
    flags_of(source)
    return source[source.index(b"\n") :] if source.startswith(b"#!") else source
