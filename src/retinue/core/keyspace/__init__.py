"""The keyspace: every key with its value, in memory. The protocol decides which entries are applied to it.

It knows nothing of leaders, epochs or quorums: of the protocol's files it may import only `core/entries.py`. Begin with
`table.py`.

* `table.py` has the row of each key. `sorted_keys.py` and `ttl_index.py` are its indexes.
* `names.py` says how the keys of all databases share the table.
* `collection.py` has the values that are not strings, and their patches. `containers.py` holds their elements.
* `datatypes/` has a class for each type of collection: hash, set, sorted set, list and stream.
"""
