"""Consensus protocol: the rules by which a write commits and stays committed.

It imports no other package of retinue. Begin with `quorum.py`, and follow the reading order below.

Guarantees
----------
A write whose result is `committed` is on the leader's disk and on the disks of `k` followers, and no later leader will
ever have a history without it. A committed or strong read sees every write that was acknowledged before the read
began. A refused write was not written. The outcome of any other write is unknown: it may still take effect. A client
that gives its write a request id may retry it, and it takes effect once.

Why they hold
-------------
Every write gets a *version*, a slot numbered 1, 2, 3, ... Each slot is decided as in Multi-Paxos with flexible quorums:

* a leader owns an *epoch*, a number that no other node can have;
* an entry is committed once `W = k + 1` nodes have accepted it in the leader's epoch;
* a node leads only after `P` nodes have promised to accept nothing from any lower epoch, and have sent what they hold;
* `P + W > N`, so among the nodes that promise, at least one holds each committed entry.

That inequality is the whole argument; `quorum.py` states it. The other rules follow from message reordering: messages
overtake each other, so each version is acknowledged and committed on its own, above holes if necessary. A new leader
fills the holes. For each version it takes the entry with the highest accept epoch, or a noop if there is none. It
ignores entries that a later leader has proved uncommitted. It commits everything it recovered again before it commits
or exposes anything new. A follower trusts only entries that its current leader has sent and declared committed.

`k` and `N` can change. A change is an entry in the log, and while it is undecided, the quorums of both the old and the
new configuration apply.

None of this depends on a clock. Time decides only when a message is retransmitted, when a request times out, and when a
node tries to replace a silent leader. Promises decide whether it may. The one exception is the read lease, which spares
committed reads a round trip.

For readers who know Raft or Paxos
----------------------------------
| here | in Raft | in Multi-Paxos |
|---|---|---|
| epoch | term | ballot |
| version | log index | slot |
| pre-vote | pre-vote | |
| seal, promise | request for a vote, vote | prepare, promise |
| leadership transfer | leadership transfer | |
| append, acknowledgement | AppendEntries and its response | accept, accepted |
| accept epoch of an entry | term of an entry | ballot of an accepted value |
| write quorum `k` | a majority without the leader | acceptors of phase 2, without the leader |
| trusted prefix `T` | commit index of a node | chosen prefix |
| contiguous point `C` | match index | |
| floor | last index that compaction has removed | |
| recovery barrier | committing the first entry of a term | phase 2 of everything that phase 1 found |
| round of a strong read | read index | |
| learner | learner, non-voting member | learner |

Two things differ from Raft. Versions commit in any order, so that a slow message delays only itself
(`commit_order.py` has the exceptions). And a candidate need not have the most up-to-date log: it fetches what it lacks
from the nodes that promise.

Design
------
Events go in, effects come out: `Replica.handle(event, now_ms)` returns a list of effects, and a driver performs them in
order, saves first and durably. The core has no I/O, threads, randomness or logging. So a simulator can drive the same
code as a real node, a thousand times faster and with every kind of fault. A broken invariant fails an assertion: the
node stops rather than guess.

Reading order
-------------
1. `quorum`: the two counting rules, and who owns an epoch.
2. `entries`: stored types. `messages`: wire types. `events`: the inputs and outputs of the core.
3. `log`: versions with holes, and the trusted prefix. It applies entries to the keys and values in `keyspace/`, which
   you need not read to understand the protocol. `request_ids`: how it remembers chosen request ids for a day.
4. `follower`: how a node responds to a leader. `Follower._acknowledge` is where it acknowledges writes.
   `readiness` decides when it has caught up enough to be offered for reads.
5. `leader`: the write path. `Leadership.may_commit` is the commit rule. `progress` is the leader's state
   for one follower, and `replicator` decides what each follower is sent.
6. `waits`: the requests in flight on a leader, and why a strong read needs a round. `lease`: why a committed read
   usually needs none.
7. `takeover`: from the first link to leadership. `Merge` reconciles what the other nodes hold.
8. `election`: which node tries to lead, and when. `transfer`: leadership transfer. `long_steps`: how a busy node
   keeps timeouts from running, and `sizes`: which entries are large.
9. `reconfiguration`: changing the write quorum, and admitting a replaced node as a voter. `membership` and
   `member_changes`: adding, removing and replacing members.
10. `replica`: a node's role, its durable state, and what a read may return.
11. `standing`: how a node finds that it was removed, replaced or cloned.
12. `compaction`: checkpoints. `origin`: the first version of a restored cluster. `idle`: when few ticks are enough.

Non-goals
---------
* Sharding. One leader's throughput is the limit; run several clusters.
* Replicating operations. The leader evaluates conditions and counters and replicates results, so nodes cannot diverge.
* Repairing a diverged history. Such a node quarantines itself and reports it; an operator must wipe it.
* Byzantine faults. Nodes may be slow, partitioned, restarted or wiped, but they do not lie.
"""
