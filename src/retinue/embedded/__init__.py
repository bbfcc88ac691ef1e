"""The two programs that a running embedded store starts by name: `program` is a node, and `supervisor` restarts nodes.

A store may outlive an upgrade of the package, so these names stay. The programs may import any package but `cli`, and
none imports them. The rest of an embedded store is in `cluster/embedded/`.
"""
