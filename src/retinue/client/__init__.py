"""Talking to nodes from outside, over HTTP: one client for applications, the command line, the laboratory and tests.

`blocking.py` has `Client`, `asynchronous.py` has `AsyncClient`; `from retinue import Client, AsyncClient` gives both.
Read `router.py` first: it decides for both which node is asked next, and what may be asked again.
`session.py` has what a client has seen, `arguments.py` checks what it is given, `results.py` has what it returns.

Two parts are for programs that want one request and its raw outcome: `blocking.call`, and `asynchronous.Pools`, which
the laboratory measures with.
"""
