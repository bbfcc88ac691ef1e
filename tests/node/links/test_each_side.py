"""The checks of the dialer and of the acceptor, each alone. Between two real nodes, one refusal hides the other."""

import asyncio
from contextlib import asynccontextmanager

import msgspec
import pytest
from msgspec.structs import replace

from retinue.core.events import LinkUp
from retinue.core.messages import Heartbeat
from retinue.core.standing import Standing
from retinue.node.links.frames import RotationRequest, RotationStep, encode_frame
from retinue.node.links.handshake import (
    PROTOCOLS,
    Challenge,
    Hello,
    Inquiry,
    InquiryResponse,
    Member,
    PeerIdentity,
    Protocols,
    Refusal,
    Welcome,
    _proof,
    inquiry_proof,
    make_hello,
    make_welcome,
    new_challenge,
)
from tests.node.links.by_hand import accepting, dialing
from tests.node.links.linking import SECRET, impostor, linked, listening
from tests.node.links.test_inquiry import inquiring
from tests.waiting import in_loop, until

LEADER, FOLLOWER = (PeerIdentity(name, f"id-{name}", "cluster", 7, "") for name in ("leader", "follower1"))
BEAT, WRONG = Heartbeat(1, 1, 0, 0), b"another secret"


# --- the dialer ---


@asynccontextmanager
async def dialer():
    """A leader, and a function that waits for its next connection to follower1."""
    async with accepting() as (address, accept), linked("leader", cluster_id="cluster") as (leader,):
        leader.peers.set_members((leader.member, Member("follower1", address, "")))
        yield leader, accept


async def refusal_by(leader):
    await until(lambda: leader.peers.refusals() or leader.events_of(LinkUp))
    assert leader.events_of(LinkUp) == []
    return leader.peers.refusals()["follower1"]


@pytest.mark.parametrize(
    ("identity", "secret", "reason"),
    [
        (FOLLOWER, WRONG, "does not know the peer secret"),
        (replace(FOLLOWER, name="follower2"), SECRET, "is follower2, not follower1"),
        (replace(FOLLOWER, cluster_id="other"), SECRET, "belongs to cluster other"),
    ],
    ids=["secret", "name", "cluster"],
)
@in_loop
async def test_a_dialer_refuses_a_wrong_welcome(identity, secret, reason):
    async with dialer() as (leader, accept):
        end = await accept()
        end.send(challenge := new_challenge())
        end.send(make_welcome(challenge, await end.receive(), identity, secret))
        assert reason in await refusal_by(leader)


@in_loop
async def test_a_dialer_refuses_the_welcome_of_an_earlier_handshake():
    async with dialer() as (leader, accept):
        first = await accept()
        first.send(challenge := new_challenge())
        recorded = make_welcome(challenge, await first.receive(), FOLLOWER, SECRET)
        first.close()
        (await accept()).send(challenge, recorded)
        assert "does not know the peer secret" in await refusal_by(leader)


@pytest.mark.parametrize(
    ("challenge", "reason"),
    [(Challenge(99, bytes(32)), "speaks version 99"), (Challenge(PROTOCOLS.oldest, b""), "wrong size")],
    ids=["version", "nonce"],
)
@in_loop
async def test_a_dialer_signs_nothing_for_an_invalid_challenge(challenge, reason):
    async with dialer() as (leader, accept):
        (end := await accept()).send(challenge)
        assert await end.receive() is None
        assert reason in leader.peers.refusals().get("follower1", "")


@in_loop
async def test_a_dialer_responds_to_only_one_challenge():
    async with dialer() as (_, accept):
        (end := await accept()).send(new_challenge())
        assert isinstance(await end.receive(), Hello)
        end.send(new_challenge())
        assert await end.receive() is None


@in_loop
async def test_a_dialer_takes_no_welcome_before_its_hello(caplog):
    async with dialer() as (leader, accept):
        (end := await accept()).send(Welcome("cluster", "id", "follower1", 7, ""))
        assert await end.receive() is None
        assert leader.events == []
        assert "unexpected handshake frame" in caplog.text


@in_loop
async def test_a_dialer_ignores_a_request_to_rotate_its_secret():
    frames = encode_frame(RotationRequest(RotationStep.REPORT)) + encode_frame(BEAT)
    async with impostor("follower1", frames) as (member, _), linked("leader") as (leader,):
        requests = []
        leader.peers.on_rotation = lambda _, request: requests.append(request)
        leader.peers.set_members((leader.member, member))
        await until(lambda: leader.messages)
        assert requests == []


# --- the acceptor ---


@asynccontextmanager
async def acceptor():
    """A follower, a connection to it, and its challenge."""
    async with listening(inquiring("follower1")) as (follower,), dialing(follower) as (end, challenge):
        yield follower, end, challenge


def hello_for(challenge, secret=SECRET, identity=LEADER):
    return make_hello(challenge, identity, "follower1", (), secret)


def inquiry_for(challenge, **fields):
    inquiry = Inquiry("follower1", msgspec.msgpack.encode(Standing("leader", "id", "cluster", **fields)), bytes(32))
    return replace(inquiry, proof=inquiry_proof(SECRET, challenge, inquiry.nonce, inquiry))


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"nonce": b"short"}, "secrets differ"),
        ({"acceptor": Protocols(PROTOCOLS.oldest - 1, PROTOCOLS.newest)}, "changed in transit"),
        ({"protocol": PROTOCOLS.oldest - 1}, "changed in transit"),
    ],
    ids=["nonce", "range", "version"],
)
@in_loop
async def test_an_acceptor_refuses_an_invalid_hello_with_a_valid_proof(changes, reason):
    async with acceptor() as (_, end, challenge):
        hello = replace(hello_for(challenge), proof=b"", **changes)
        end.send(replace(hello, proof=_proof(SECRET, b"dialer", challenge.nonce, hello.nonce, hello)))
        assert isinstance(response := await end.receive(), Refusal)
        assert reason in response.reason


@in_loop
async def test_an_acceptor_refuses_a_hello_for_another_name():
    async with acceptor() as (_, end, challenge):
        end.send(make_hello(challenge, LEADER, "follower2", (), SECRET))
        assert isinstance(response := await end.receive(), Refusal)
        assert "the caller expects follower2" in response.reason


@in_loop
async def test_an_acceptor_takes_no_frame_of_an_acceptor(caplog):
    async with acceptor() as (_, end, challenge):
        end.send(challenge)
        assert await end.receive() is None
        assert "unexpected handshake frame" in caplog.text


@in_loop
async def test_a_refused_dialer_gets_no_second_attempt_on_its_challenge():
    async with acceptor() as (follower, end, challenge):
        end.send(hello_for(challenge, WRONG), hello_for(challenge))
        await end.receive()
        assert follower.member_calls == []


@in_loop
async def test_a_challenge_is_used_up_by_an_inquiry(caplog):
    async with acceptor() as (follower, end, challenge):
        end.send(inquiry_for(challenge), inquiry_for(challenge))
        await until(lambda: follower.callers)
        assert len(follower.callers) == 1
        async with dialing(follower) as (second, challenge):
            second.send(inquiry_for(challenge), hello_for(challenge))
            assert await second.receive() is None
        assert "unexpected handshake frame" in caplog.text


@in_loop
async def test_a_former_secret_gets_no_snapshot():
    async with acceptor() as (follower, end, challenge):
        credentials, requests = follower.peers.credentials, []
        credentials.replace(b"the present secret")
        credentials.former, follower.peers.inquiries.snapshot_for = lambda: (SECRET,), requests.append
        end.send(inquiry_for(challenge, wants_snapshot=True))
        assert await end.receive() is None
        assert requests == []


@pytest.mark.parametrize(("leads", "response"), [(True, Refusal), (False, Welcome)], ids=["leader", "follower"])
@in_loop
async def test_a_second_disk_displaces_the_link_of_its_member_unless_that_leads(leads, response):
    async with linked("leader", "follower1") as (_, follower), dialing(follower) as (end, challenge):
        follower.peers.is_leader = lambda name: leads
        end.send(hello_for(challenge, identity=replace(LEADER, node_id="replaced")))
        assert isinstance(await end.receive(), response)


# --- the inquirer ---


@pytest.mark.parametrize("secret", [SECRET, WRONG], ids=["right", "wrong"])
@in_loop
async def test_an_inquirer_believes_only_a_report_with_the_secret(secret):
    standing = Standing("follower1", "id", "cluster")
    async with accepting() as (address, accept), listening(inquiring("leader")) as (leader,):
        asking = asyncio.create_task(leader.peers.inquiries.ask("follower1", address))
        (end := await accept()).send(challenge := new_challenge())
        inquiry, report = await end.receive(), InquiryResponse(msgspec.msgpack.encode(standing))
        end.send(replace(report, proof=inquiry_proof(secret, challenge, inquiry.nonce, report)))
        assert await asking == (standing if secret == SECRET else None, False)


@in_loop
async def test_an_inquirer_sends_nothing_to_an_earlier_release():
    async with accepting() as (address, accept), listening(inquiring("leader")) as (leader,):
        asking = asyncio.create_task(leader.peers.inquiries.ask("follower1", address))
        (end := await accept()).send(new_challenge(Protocols(6, 7)))
        assert await end.receive() is None
        assert await asking == (None, False)
