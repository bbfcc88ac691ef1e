"""`retinue proxy`: a Redis address at which a failover is only a pause (docs/reference/queues.md).

Each client has a *circuit* (`circuit.py`): its session with the cluster, which outlasts the *links*, the connections to
one leader after another. A circuit cuts its requests into *rounds* (`rounds.py`), which it sends one at a time. These
two modules do no I/O, so the simulator runs them too. `relay.py` connects a circuit to its client (`client_input.py`)
and to the leader (`link.py`), which `discovery.py` finds. `dialer.py` paces new links, and `server.py` listens. The
leader's half is in `server/resp/connections/leader_end.py` and `node/writes/circuits.py`.
"""
