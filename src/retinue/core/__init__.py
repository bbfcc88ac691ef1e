"""The rules of retinue: how a write becomes certain, and stays so.

What is promised
----------------
A write that was answered `committed` is on the leader's disk and on the disks of `k` followers, and no later leader
will ever have a history without it. A strong read sees every write that was answered before the read began. A write
that was refused was not written. Any other write is unknown: it may still take effect. A client that gives its write a
request id may send it again, and it takes effect once.

How it is kept
--------------
Every write gets a *version*, a slot numbered 1, 2, 3, ... Each slot is decided as in Multi-Paxos with flexible quorums:

* a leader owns an *epoch*, a number that no other node can have;
* an entry is committed once `W = k + 1` nodes have accepted it in the leader's epoch;
* a node leads only after `P` nodes have promised to accept nothing from any lower epoch, and have said what they hold;
* `P + W > N`, so among the nodes that promise, at least one holds each committed entry.

That inequality is the whole argument; `quorum.py` states it. The other rules follow from the order of messages: they
overtake each other, so each version is acknowledged and committed by itself, above holes if need be. A new leader
closes the holes. For each version it takes the copy with the highest accept epoch, and a noop where there is none. It
ignores copies that a later leader has proved to be uncommitted. It commits all that it has found again before it
commits or shows anything new. A follower trusts only what its present leader has sent it and called committed.

No clock takes part in any of this. Time decides only when a message is sent again, when a client stops waiting, and
when a node tries to replace a leader that has fallen silent. Whether it may is decided by promises.

For readers who know Raft or Paxos
--------------------------------
| here | in Raft | in Multi-Paxos |
|---|---|---|
| epoch | term | ballot |
| version | log index | slot |
| pre-vote | pre-vote | |
| seal, promise | request for a vote, vote | prepare, promise |
| hand-over | leadership transfer | |
| append, acknowledgement | AppendEntries and its answer | accept, accepted |
| accept epoch of an entry | term of an entry | ballot of an accepted value |
| write quorum `k` | a majority without the leader | acceptors of phase 2, without the leader |
| trusted prefix `T` | commit index of a node | chosen prefix |
| contiguous point `C` | match index | |
| floor | last index that compaction has removed | |
| recovery barrier | the empty entry that opens a term | phase 2 of everything that phase 1 found |
| round of a strong read | read index | |
| learner | learner, non-voting member | learner |

Two things differ from Raft. Versions commit in any order, so that a slow message delays only itself
(`commit_order.py` has the exceptions). And a candidate need not have the best log: it collects what it lacks from the
nodes that promise.

How it is written
-----------------
Events go in, effects come out: `Replica.step(event, now_ms)` returns a list, and a driver performs it in order, saves
first and durably. There is no I/O here, no thread, no randomness and no log line. So a simulator can drive the same
code as the node does, a thousand times faster and with every kind of accident. A broken invariant is an assertion: the
node stops rather than guess.

In which order to read
----------------------
1. `quorum`: the two counting rules, and who owns an epoch.
2. `entries`: what is stored. `messages`: what nodes send each other. `events`: what goes into the core and comes out.
3. `log`: versions with holes, and what is trusted. `table` has the row of each key, `sorted_keys` their order.
4. `follower`: how a node answers a leader. `Follower._acknowledge` is where it acknowledges writes.
   `readiness` says when it has caught up far enough to be offered for reads.
5. `leader`: the way of a write. `Leadership._count` is where the write quorum is counted. `progress` is what the leader
   knows of one follower.
6. `waits`: the clients that wait for a leader, and why a strong read needs a round.
7. `takeover`: from the first link to leadership. `Merge` settles what the other nodes hold.
8. `election`: which node tries to lead, and when. `handover`: how a leader makes room for another.
9. `reconfiguration`: changing the write quorum, and giving a replaced node its vote.
10. `replica`: which role a node has, what it never forgets, and what a read may return.

What is left out
----------------
* Sharding. One leader's throughput is the limit; run several clusters.
* Operations. The leader evaluates conditions and counters and replicates results, so that no two nodes can differ.
* Leases. A strong read costs a round trip; in return no clock can make it wrong.
* Changing the number of nodes. A node may be replaced under its name, which is an entry in the log; `N` is fixed.
* Repair of a history that differs. Such a node goes into quarantine and says so; a person must wipe it.
* Malice. Nodes may be slow, cut off, restarted or wiped, but they do not lie.
"""
