"""Fuzz targets for the parsers. `python -m tests.fuzz TARGET` runs one, guided by coverage.

A target is a module with two functions. `seeds()` returns inputs to begin with. `check(data)` takes any bytes, and
raises nothing if the parser gives a value or its own error, however the bytes are split into packets. The coverage of
the target's `MODULES` guides the fuzzer. A target may also have `WORDS`, which the fuzzer inserts, `MAX_BYTES`, the
size of its longest input, and `UNTRACED`, functions whose coverage is not worth its cost.
"""

TARGETS = (
    "redis_requests",
    "http_requests",
    "http_responses",
    "peer_frames",
    "proxy_frames",
    "backups",
    "wal",
    "cjson",
    "cmsgpack",
)
