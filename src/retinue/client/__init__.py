"""HTTP client, used by applications, the command line, the laboratory and the tests.

It may import `core`, `errors`, `plumbing` and `tokens`. Each operation is a *flow*: a generator that yields requests
and gets their responses, and does no I/O itself. So the blocking and the asyncio client run the same flows.

`blocking.py` has `Client` and `asynchronous.py` has `AsyncClient`; `retinue` exports both. Read `router.py` first: it
has their reads, `writing.py` their writes, and `updating.py` and `turns.py` the loop of `update`.
`retries.py` has leader discovery and failover, and `session.py` the session token.
`arguments.py` validates arguments, and `results.py` has the result types.
`values.py` encodes and decodes values, with `conversion.py` for typed ones and `parts.py` for their fields.
`round_trip.py` checks each typed write. `typed_update.py`, `origins.py` and `merging.py` keep what an update has not
changed.
`locks.py` has `Lock` and `AsyncLock`, and `lease.py` their protocol.
`blocking_pool.py` and `pool.py` are the two transports, which share the HTTP code in `wire.py`.
An exception of the application may strike at any line: read `interruptions.py` before you write an `except` clause.

For a single request without retries there are `blocking.call` and `pool.Pools`, which the laboratory measures with.
`redis_connection.py` stands apart: it is the Redis client of the import and of the laboratory.
"""
