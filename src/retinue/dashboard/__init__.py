"""The live page's own server: it outlives the nodes that it shows.

A page must not go with the leader that it kills. So the page, its events and its buttons come from a process beside the
nodes. `process.py` runs it and finds it again, `app.py` is the table of what it answers, and `access.py` says to whom.

`nodes.py` knows where the nodes are and how they are; `actions.py` acts on those of this machine. `writes.py` sends
requests to the leader and remembers what was saved, and `load.py` writes by itself. `events.py` tells the leader's
events to the pages that watch, and `ticks.py` adds what only this server knows.
"""
