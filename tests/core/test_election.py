"""Leader election: failure detection, pre-vote, turns, and eligibility."""

import msgspec
import pytest

from retinue.core.entries import Configuration, Image
from retinue.core.events import (
    CloseLinks,
    DiskLow,
    Effect,
    Event,
    InboundLinkDown,
    LinkDown,
    LinkUp,
    OpenLinks,
    Outcome,
    Reason,
    Received,
    SnapshotArriving,
)
from retinue.core.messages import (
    Fetch,
    Heartbeat,
    PreVote,
    PreVoteResponse,
    Request,
    Seal,
    TransferReady,
    TransferRequest,
)
from retinue.core.replica import Limits
from tests.core.cluster import Cluster
from tests.core.parts import (
    F1,
    F2,
    F3,
    F4,
    F5,
    FOLLOWERS,
    Candidate,
    L,
    append,
    beat,
    config,
    member_image,
    only,
    outcome,
    receivers,
    sent,
    write,
)

LIMITS = Limits(failover_ms=1500)
"""A leader may be silent for 15 ticks."""

TICK_MS = 100.0


def cluster(write_quorum: int = 3, limits: Limits = LIMITS) -> Cluster:
    return Cluster(5, write_quorum, limits)


def leaders(nodes: Cluster) -> list[str]:
    return [name for name in nodes.names if name in nodes.nodes and nodes[name].role == "leader"]


def epochs(nodes: Cluster) -> set[int]:
    """The promised epochs: a second one means that a node has tried to lead."""
    return {node.promised for node in nodes.nodes.values()}


def partition(nodes: Cluster, *pairs: set[str]) -> None:
    """Partition these pairs of nodes."""
    nodes.hold(lambda sender, to, message: {sender, to} in pairs)


def pre_voters(nodes: Cluster) -> set[str]:
    return {sender for sender, _, message in nodes.delivered if isinstance(message, PreVote)}


# --- failure detection ---


def test_a_leader_that_is_silent_for_too_long_is_replaced_by_the_next_member() -> None:
    nodes = cluster()
    nodes.cut(L)
    nodes.advance(TICK_MS, 14)
    assert epochs(nodes) == {1}
    nodes.advance(TICK_MS, 4)
    assert leaders(nodes) == [L, F1]
    nodes.propose(write(1), to=F1)
    nodes.assert_committed(1)
    nodes.heal()
    nodes.redial()
    nodes.advance(TICK_MS, 2)
    assert leaders(nodes) == [F1]
    nodes.assert_converged()


def test_a_leader_whose_links_are_closed_is_replaced_sooner() -> None:
    nodes = cluster()
    nodes.advance(TICK_MS)
    nodes.stop(L)
    nodes.advance(TICK_MS, 3)
    assert leaders(nodes) == [F1]


def test_silence_counts_only_the_time_in_which_the_node_ran() -> None:
    nodes = cluster()
    nodes.cut(L)
    nodes.advance(10_000, 10)
    assert epochs(nodes) == {1}, "ten ticks are a second at most, however far apart"


def test_a_follower_that_misses_only_the_leader_changes_nothing() -> None:
    nodes = cluster()
    partition(nodes, {L, F1})
    nodes.advance(TICK_MS, 100)
    assert pre_voters(nodes) == {F1}
    assert (leaders(nodes), epochs(nodes)) == ([L], {1})
    nodes.lose()
    nodes.delivered.clear()
    nodes.advance(TICK_MS, 20)
    assert pre_voters(nodes) == set(), "it has contact with the leader again"


def test_elections_are_disabled_without_a_failover_timeout() -> None:
    nodes = Cluster()
    nodes.stop(L)
    nodes.advance(TICK_MS, 100)
    assert (leaders(nodes), epochs(nodes)) == ([], {1})


def member(image: Image | None = None, limits: Limits = LIMITS) -> Candidate:
    """follower2, after one heartbeat from its leader; the test plays all other nodes."""
    node = Candidate(F2, image or member_image("follower2.1"), limits)
    node.receive(L, beat(0))
    return node


def wait(node: Candidate, ms: float) -> list[Effect]:
    """Tick for so long."""
    return [effect for _ in range(int(ms / TICK_MS)) for effect in node.tick(node.now + TICK_MS)]


@pytest.mark.parametrize(
    ("event", "ends"),
    [
        pytest.param(beat(0), True, id="a heartbeat"),
        pytest.param(Heartbeat(1, 1, 0, 0, able=False), False, id="not that of a leader that cannot write"),
        pytest.param(append(), False, id="nor entries: they lack the able flag"),
        pytest.param(Seal(7, "c", "", True, 3), True, id="the first promise to a new epoch"),
        pytest.param(Seal(1, "c", "", True, 3), False, id="not the same seal again"),
        pytest.param(Seal(1, "c", "", True, 3, after=1), True, id="a candidate that has received a chunk of a promise"),
        pytest.param(Fetch(1, 0), False, id="not a candidate that fetches: its link may be slow"),
        pytest.param(SnapshotArriving(L), True, id="a snapshot chunk"),
    ],
)
def test_which_events_reset_the_election_timer(event: Request | SnapshotArriving, ends: bool) -> None:
    node = member()
    wait(node, 1400)
    node.handle(event if isinstance(event, SnapshotArriving) else Received(L, event))
    assert (only(wait(node, 1400), OpenLinks) == []) == ends


def test_a_donor_waits_for_a_fetching_node_that_an_operator_promotes() -> None:
    node = member()
    node.receive(L, Seal(1, "c", "", True, 3, mode="promote"))
    for _ in range(5):
        node.receive(L, Fetch(1, 0))
        assert only(wait(node, 1400), OpenLinks) == []


def test_clients_are_not_sent_to_a_leader_that_is_silent_or_gone() -> None:
    node = member()
    assert node.node.heard_leader == L
    wait(node, 500)
    assert node.node.heard_leader is None, "a third of the time after which it is replaced"
    node.receive(L, beat(0))
    assert node.node.heard_leader == L
    node.handle(InboundLinkDown(F1))
    assert node.node.heard_leader == L, "that was not the leader"
    node.handle(InboundLinkDown(L))
    assert node.node.heard_leader is None


def test_clients_rediscover_the_leader_when_it_cannot_write() -> None:
    nodes = cluster()
    nodes.handle(L, DiskLow(True))
    nodes.advance(TICK_MS, 4)
    assert not nodes[L].election.doubts_leader
    nodes.advance(TICK_MS)
    assert nodes[L].election.doubts_leader
    assert nodes[L].heard_leader == L, "it has not been replaced yet"
    nodes.handle(L, DiskLow(False))
    nodes.advance(TICK_MS)
    assert not nodes[L].election.doubts_leader


def test_a_node_in_quarantine_knows_that_there_is_a_leader() -> None:
    node = member(member_image("follower2.1", quarantined=True))
    wait(node, 500)
    node.receive(L, beat(0))
    assert not node.node.election.doubts_leader


# --- a leader that cannot write ---


def test_a_leader_that_reaches_too_few_followers_supports_its_successor() -> None:
    nodes = cluster()
    nodes.stop(F4, F5)
    partition(nodes, {L, F3})
    nodes.advance(TICK_MS, 16)
    nodes.propose(write(1))
    nodes.assert_refused(1, Reason.NO_QUORUM)
    nodes.advance(TICK_MS, 20)
    assert leaders(nodes) == [F1], "it needs 4 nodes, and only 4 are left: the old leader is one of them"
    nodes.propose(write(2), to=F1)
    nodes.assert_committed(2)


def test_a_client_of_a_leader_that_is_cut_off_does_not_wait_for_its_deadline() -> None:
    nodes = cluster()
    nodes.advance(TICK_MS)
    nodes.cut(L)
    nodes.propose(write(1))
    nodes.advance(TICK_MS, 14)
    assert not nodes.replies
    nodes.advance(TICK_MS)
    result = nodes.result(1)
    assert (result.outcome, result.reason) == (Outcome.UNKNOWN, Reason.TIMEOUT), "another leader may commit it"


def test_a_leader_whose_disk_is_nearly_full_is_replaced() -> None:
    nodes = cluster()
    nodes.handle(L, DiskLow(True))
    nodes.advance(TICK_MS, 20)
    assert leaders(nodes) == [F1]
    nodes.propose(write(1), to=F1)
    nodes.assert_committed(1)


def test_an_irreplaceable_leader_resumes_when_its_followers_return() -> None:
    nodes = cluster()
    nodes.stop(F3, F4, F5)
    nodes.advance(TICK_MS, 50)
    assert pre_voters(nodes) == {F1, F2}
    nodes.start(F3)
    nodes.advance(TICK_MS, 20)
    assert (leaders(nodes), epochs(nodes)) == ([L], {1})
    nodes.propose(write(1))
    nodes.assert_committed(1)


# --- pre-vote ---


def pre_voting(*linked: str, image: Image | None = None) -> Candidate:
    """follower2 is running a pre-vote, with links to these nodes."""
    node = member(image)
    while node.node.election.pre_vote_ms is None:
        wait(node, TICK_MS)
    node.link(*linked)
    return node


def support(node: Candidate, *senders: str, round_number: int = 1, **fields: object) -> None:
    """These nodes grant follower2's pre-vote of round `round_number`; `fields` override their responses."""
    for sender in senders:
        response = PreVoteResponse(round_number, True, True, f"{sender}.1", 1, 0)
        node.receive(sender, msgspec.structs.replace(response, **fields))


def test_a_node_runs_a_pre_vote_before_it_changes_anything_and_takes_over_with_enough_support() -> None:
    node = pre_voting()
    assert sent(node.link(F1), PreVote) == [(F1, PreVote(1, "follower2.1", 0))]
    node.link(F3, F4)
    support(node, F1, F3)
    assert (node.role, node.node.promised) == ("follower", 1)
    support(node, F4)
    assert (node.role, node.node.promised) == ("candidate", 9)


@pytest.mark.parametrize(
    "fields",
    [
        pytest.param({"willing": False}, id="it has a leader"),
        pytest.param({"voter": False, "configured": 5}, id="it has no vote"),
        pytest.param({"voter": False, "node_id": "follower4.2"}, id="its new disk was not admitted"),
        pytest.param({"round_number": 0}, id="it responds to an earlier round"),
        pytest.param({"node_id": "follower4.0"}, id="its disk was replaced"),
    ],
)
def test_pre_vote_responses_that_do_not_count(fields: dict[str, object]) -> None:
    replaced = member_image("follower2.1", configuration=Configuration(3, {F4: "follower4.1"}), configuration_version=5)
    node = pre_voting(F1, F3, F4, image=replaced)
    support(node, F1, F3)
    support(node, F4, **fields)  # type: ignore[arg-type]
    assert node.role == "follower"
    support(node, F4)
    assert node.role == "candidate"


def test_the_response_of_a_disk_counts_if_an_entry_not_yet_received_admitted_it() -> None:
    behind = member_image("follower2.1", configuration=Configuration(3, {F4: "follower4.1"}), configuration_version=5)
    node = pre_voting(F1, F3, F4, image=behind)
    support(node, F1, F3)
    support(node, F4, node_id="follower4.2", configured=6)
    assert node.role == "candidate"


def test_a_pre_vote_response_counts_only_in_its_own_round() -> None:
    node = pre_voting(F1, F3, F4)
    support(node, F1, F3)
    assert receivers(wait(node, 500), PreVote) == [F1, F3, F4], "it starts a new round"
    support(node, F4, round_number=1)
    support(node, F4, round_number=2)
    assert node.role == "follower", "the others may have a leader by now"
    support(node, F1, F3, round_number=2)
    assert node.role == "candidate"


def test_a_pre_vote_response_stays_valid_when_its_link_is_lost() -> None:
    node = pre_voting(F1, F3, F4)
    support(node, F1)
    node.handle(LinkDown(F1))
    node.handle(LinkDown(F4))
    support(node, F4)
    support(node, F3)
    assert node.role == "follower", "a response over a lost link is stale"
    node.link(F4)
    support(node, F4)
    assert node.role == "candidate"


def test_a_pending_configuration_may_raise_the_support_that_is_needed() -> None:
    node = pre_voting(F1, F3, F4, F5, image=member_image("follower2.1", config(1, 1, 1)))
    support(node, F1, F3, F4)
    assert node.role == "follower", "with k = 1 a take-over needs 5 of 6 nodes"
    support(node, F5)
    assert node.role == "candidate"


def grants(node: Candidate, sender: str, *, node_id: str = "", configured: int = 0) -> bool:
    """Whether the node grants the pre-vote of `sender`."""
    [(to, response)] = sent(node.receive(sender, PreVote(3, node_id or f"{sender}.1", configured)), PreVoteResponse)
    assert (to, response.round, response.node_id) == (sender, 3, "follower2.1")
    return response.willing


def test_a_node_supports_others_only_while_it_misses_a_leader_itself() -> None:
    node = member()
    assert not grants(node, F1)
    assert grants(node, L), "its leader was restarted, and may lead again"
    wait(node, 1500)
    assert grants(node, F1)
    node.receive(L, beat(0))
    assert not grants(node, F1)
    node.handle(InboundLinkDown(L))
    assert grants(node, F1)


def test_a_node_whose_elections_are_off_supports_only_its_last_leader() -> None:
    node = member(limits=Limits())
    wait(node, 5000)
    assert (grants(node, F1), grants(node, L)) == (False, True), "others may have switched them on already"


def test_a_candidate_supports_another_one_once_it_has_stalled() -> None:
    node = pre_voting(F1, F3, F4)
    support(node, F1, F3, F4)
    assert not grants(node, F5)
    node.promise_from(F1, trusted=4)
    node.promise_from(F3, trusted=4)
    wait(node, 1500)
    assert node.role == "candidate", "it fetches what it lacks, and that may take long"
    assert grants(node, F5)


def test_a_replaced_disk_gets_no_support() -> None:
    known = Configuration(3, {F3: "follower3.2"})
    node = member(member_image("follower2.1", configuration=known, configuration_version=5))
    wait(node, 1500)
    assert not grants(node, F3)
    assert grants(node, F3, node_id="follower3.2")
    assert grants(node, F3, node_id="follower3.3", configured=6), "it was admitted by an entry that is not here yet"


def test_a_replaced_disk_that_comes_back_does_not_keep_others_from_leading() -> None:
    nodes = cluster()
    nodes.replace(F1)
    nodes.advance(TICK_MS, 5)
    assert nodes[F1].may_vote
    nodes.stop(L, *FOLLOWERS)
    nodes.put_back(F1)
    nodes.start(*FOLLOWERS)
    assert nodes[F1].may_vote, "it does not know better"
    nodes.advance(TICK_MS, 40)
    assert pre_voters(nodes) == {F1, F2}
    assert (leaders(nodes), epochs(nodes)) == ([F2], {9})


def test_a_disk_unaware_of_its_admission_takes_part_in_an_election() -> None:
    nodes = Cluster(2, 1, LIMITS)
    nodes.propose(write(1))
    nodes.hold(lambda sender, to, message: to == F1 and isinstance(message, Heartbeat))
    nodes.replace(F1)
    nodes.advance(TICK_MS, 2)
    assert (nodes.leading().reach.able, nodes[F1].may_vote) == ((F1, F2), False)
    nodes.lose()
    nodes.stop(L)
    nodes.advance(TICK_MS, 10)
    nodes.propose(write(2), to=F2)
    nodes.assert_committed(2)


def test_a_node_in_quarantine_supports_nobody() -> None:
    node = member(member_image("follower2.1", quarantined=True))
    wait(node, 2000)
    ((_, response),) = sent(node.receive(F1, PreVote(1, "follower1.1", 0)), PreVoteResponse)
    assert not response.willing


def lowered_on(*holders: str) -> Cluster:
    """The change of the write quorum from 3 to 1 has reached only these followers; the leader and follower5 die."""
    nodes = cluster()
    nodes.propose(write(1))
    nodes.advance(TICK_MS, 3)
    nodes.hold_appends(*(name for name in FOLLOWERS if name not in holders))
    nodes.configure(2, 1)
    nodes.lose()
    nodes.stop(L, F5)
    nodes.advance(TICK_MS, 50)
    return nodes


@pytest.mark.parametrize("holder", [F1, F2, F3, F4])
def test_a_lower_quorum_that_cannot_have_committed_does_not_block_the_election(holder: str) -> None:
    nodes = lowered_on(holder)
    (leader,) = leaders(nodes)
    assert nodes.leading(leader).quorum == 3
    nodes.propose(write(3), to=leader)
    nodes.assert_committed(3)
    nodes.advance(TICK_MS, 3)
    nodes.assert_converged()


def test_a_lower_quorum_that_may_have_committed_is_not_bypassed() -> None:
    nodes = lowered_on(F1, F2, F5)
    assert nodes.result(2).outcome is Outcome.COMMITTED
    assert leaders(nodes) == []


# --- turns ---


def test_members_that_are_down_too_are_skipped() -> None:
    nodes = cluster()
    nodes.stop(L, F1)
    nodes.advance(TICK_MS, 5)
    assert leaders(nodes) == [F2]


def test_a_node_that_is_far_behind_goes_last() -> None:
    nodes = cluster(limits=msgspec.structs.replace(LIMITS, catch_up_batch=2))
    nodes.hold_appends(F1)
    for call_id in range(3):
        nodes.propose(write(call_id))
    nodes.advance(TICK_MS, 2)
    nodes.lose()
    nodes.stop(L)
    nodes.advance(TICK_MS, 6)
    assert leaders(nodes) == [F2]


def test_two_candidates_at_the_same_time_end_with_one_leader() -> None:
    nodes = cluster()
    nodes.stop(L)
    nodes.hold(lambda sender, to, message: isinstance(message, PreVoteResponse))
    nodes.advance(TICK_MS, 5)
    assert {F1, F2} <= pre_voters(nodes)
    nodes.release()
    assert len(epochs(nodes)) == 1
    [leader] = leaders(nodes)
    nodes.propose(write(1), to=leader)
    nodes.assert_committed(1)
    nodes.advance(TICK_MS, 30)
    assert leaders(nodes) == [leader]


def test_a_stalled_candidate_gives_up_and_lets_the_others_go_first() -> None:
    node = pre_voting(F1, F3, F4)
    support(node, F1, F3, F4)
    assert only(wait(node, 1400), CloseLinks) == []
    assert len(only(wait(node, 100), CloseLinks)) == 1
    assert node.role == "follower"
    assert grants(node, F5)
    assert only(wait(node, 1600), OpenLinks) == []
    assert len(only(wait(node, 100), OpenLinks)) == 1


def test_a_candidate_that_an_operator_has_promoted_does_not_give_up() -> None:
    node = pre_voting(F1, F3, F4)
    support(node, F1, F3, F4)
    node.promote(deadline=node.now + 5000)
    assert outcome(wait(node, 5000)) == (Outcome.UNKNOWN, Reason.TIMEOUT)
    assert node.role == "candidate"


def test_too_few_nodes_repeat_the_pre_vote_until_another_one_is_back() -> None:
    nodes = cluster(write_quorum=1)
    nodes.stop(L, F5)
    nodes.advance(TICK_MS, 100)
    assert (leaders(nodes), epochs(nodes)) == ([], {1}), "with k = 1 a take-over needs 5 of 6 nodes"
    assert nodes[F1].election.absent == [L, F5]
    nodes.start(F5)
    nodes.advance(TICK_MS, 35)
    assert len(leaders(nodes)) == 1


# --- eligibility ---


@pytest.mark.parametrize(
    ("image", "event", "tries"),
    [
        pytest.param(member_image("follower2.1"), DiskLow(False), True, id="a voter with free disk space"),
        pytest.param(member_image("follower2.1"), DiskLow(True), False, id="a node whose disk is nearly full"),
        pytest.param(member_image("follower2.2", voter=False), DiskLow(False), False, id="a learner"),
        pytest.param(member_image("follower2.1", quarantined=True), DiskLow(False), False, id="a node in quarantine"),
    ],
)
def test_which_nodes_are_eligible_to_lead(image: Image, event: Event, tries: bool) -> None:
    node = member(image)
    node.handle(event)
    assert (only(wait(node, 10_000), OpenLinks) != []) == tries


def test_a_node_cancels_its_pre_vote_when_its_disk_is_nearly_full() -> None:
    node = pre_voting(F1, F3, F4)
    node.handle(DiskLow(True))
    assert only(wait(node, 100), CloseLinks)
    support(node, F1, F3, F4)
    assert node.role == "follower"


# --- the leader that was restarted ---


def test_a_restarted_leader_leads_again_at_once() -> None:
    nodes = cluster()
    nodes.restart(L)
    assert (leaders(nodes), epochs(nodes)) == ([L], {7})


def test_a_restarted_leader_goes_before_all_that_waited_for_its_vote() -> None:
    nodes = cluster(write_quorum=5)
    nodes.stop(L)
    nodes.advance(TICK_MS, 20)
    nodes.start(L)
    nodes.run()
    assert (leaders(nodes), epochs(nodes)) == ([L], {7})


def test_a_restarted_leader_that_cannot_win_supports_another_after_its_turn() -> None:
    nodes = cluster(write_quorum=5)
    nodes.stop(L)
    nodes.advance(TICK_MS, 20)
    nodes.hold(lambda sender, to, message: sender == L and isinstance(message, PreVote))
    nodes.start(L)
    nodes.run()
    nodes.advance(TICK_MS, 5)
    (leader,) = leaders(nodes)
    assert leader in FOLLOWERS


def test_a_restarted_leader_does_not_depose_the_one_that_was_elected_meanwhile() -> None:
    nodes = cluster()
    nodes.stop(L)
    nodes.advance(TICK_MS, 5)
    assert leaders(nodes) == [F1]
    nodes.start(L)
    nodes.run()
    nodes.advance(TICK_MS, 50)
    assert (leaders(nodes), epochs(nodes)) == ([F1], {8})
    assert nodes[L].leader == F1


def test_a_leader_that_learns_of_a_higher_promise_leads_again_at_once() -> None:
    nodes = cluster()
    nodes.send(F2, F5, Seal(9, "c", "", False, 3))  # from a candidate that got no further
    nodes.run()
    nodes.advance(TICK_MS, 3)
    assert (leaders(nodes), epochs(nodes)) == ([L], {13})


# --- the configured leader ---


def returning(limits: Limits = LIMITS) -> Cluster:
    """follower1 was elected while the configured leader was down, which has just started again."""
    nodes = cluster(limits=limits)
    nodes.stop(L)
    nodes.advance(TICK_MS, 5)
    nodes.start(L, lead=True)
    nodes.run()
    assert leaders(nodes) == [F1]
    return nodes


def test_the_configured_leader_takes_the_leadership_back_once_after_a_start() -> None:
    nodes = returning()
    nodes.advance(TICK_MS, 15)
    assert leaders(nodes) == [F1]
    nodes.advance(TICK_MS, 5)
    assert leaders(nodes) == [L]
    nodes.promote(F2)
    nodes.advance(TICK_MS, 50)
    assert leaders(nodes) == [F2]


@pytest.mark.parametrize("kind", [TransferRequest, TransferReady])
def test_the_configured_leader_returns_although_a_message_is_lost(kind: type) -> None:
    nodes = returning()
    nodes.hold(lambda sender, to, message: isinstance(message, kind))
    while not nodes.held:
        nodes.advance(TICK_MS)
    nodes.lose()
    nodes.advance(TICK_MS)
    assert leaders(nodes) == [L]


def failed_to_return() -> Cluster:
    """All requests of the configured leader's first attempt were lost."""
    nodes = returning()
    nodes.hold(lambda sender, to, message: isinstance(message, TransferRequest))
    nodes.advance(TICK_MS, 40)
    assert nodes.held
    assert (leaders(nodes), nodes[L].role) == ([F1], "follower")
    return nodes


def test_the_configured_leader_retries_with_exponential_backoff() -> None:
    nodes = failed_to_return()
    nodes.advance(TICK_MS, 560)
    attempts = [effect for name, effect in nodes.effects if name == L and isinstance(effect, OpenLinks)]
    assert len(attempts) == 2 + 4, "the bootstrap, the restart, and attempts after 2, 6, 14 and 30 seconds"
    nodes.lose()
    nodes.advance(TICK_MS, 30)
    assert leaders(nodes) == [L]


def test_a_promotion_ends_the_attempts_of_the_configured_leader() -> None:
    nodes = failed_to_return()
    nodes.lose()
    nodes.promote(F2)
    nodes.advance(TICK_MS, 200)
    assert leaders(nodes) == [F2]


def test_the_configured_leader_does_not_return_if_leader_returns_is_off() -> None:
    nodes = returning(msgspec.structs.replace(LIMITS, leader_returns=False))
    nodes.advance(TICK_MS, 50)
    assert leaders(nodes) == [F1]


def test_the_configured_leader_does_not_depose_a_leader_that_cannot_finish() -> None:
    nodes = returning()
    nodes.hold_appends(L, *FOLLOWERS)
    nodes.propose(write(1), to=F1)
    nodes.advance(TICK_MS, 50)
    assert (leaders(nodes), epochs(nodes)) == ([F1], {8})
    nodes.release()
    nodes.assert_committed(1)


def test_the_configured_leader_does_not_return_where_it_could_not_write() -> None:
    nodes = cluster(write_quorum=4)
    nodes.stop(L)
    nodes.advance(TICK_MS, 5)
    assert leaders(nodes) == [F1]
    nodes.hold(lambda sender, to, message: isinstance(message, LinkUp) and to == L and sender != F1)
    nodes.start(L, lead=True)
    nodes.advance(TICK_MS, 50)
    assert (leaders(nodes), epochs(nodes)) == ([F1], {8})
