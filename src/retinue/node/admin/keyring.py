"""One node's part in a rotation of the peer secret: it takes the steps that its leader asks for (`rotation.py`).

Each step is durable before it is in force or acknowledged, and may be repeated.
"""

import asyncio
import hmac
import logging
from typing import TYPE_CHECKING

import msgspec

from retinue.core.quorum import is_member_name, number_of, owner_of
from retinue.errors import Conflict, RetinueError
from retinue.node.links.frames import RotationReply, RotationRequest, RotationStep
from retinue.plumbing.tls import secret_files
from retinue.plumbing.tls.envelope import Recipient
from retinue.plumbing.tls.secret_files import Rotation

if TYPE_CHECKING:
    from retinue.node.driver.driver import Driver
    from retinue.node.links.link import Link

log = logging.getLogger(__name__)


def fingerprint(secret: bytes) -> bytes:
    """A digest that identifies a secret, but cannot be used to authenticate."""
    return hmac.digest(secret, b"retinue secret fingerprint 1", "sha256")


class Keyring:
    """The peer secrets of one node, in its files and in its credentials. Raises `SettingsError`."""

    def __init__(self, driver: Driver) -> None:
        self._driver = driver
        self._credentials = credentials = driver.peers.credentials
        self._file = driver.settings.peer_secret_file
        self._recipient: Recipient | None = None
        self._saving = asyncio.Lock()
        self._tasks: set[asyncio.Task[None]] = set()
        self.rotation = None if self._file is None else secret_files.read_rotation(self._file, credentials.secret)
        if self.rotation is not None:
            credentials.replace(credentials.secret, (self.rotation.old, self.rotation.new))
            log.warning("A rotation of the peer secret is unfinished: end it with `retinue rotate --finish`.")
        driver.peers.on_rotation = self._on_request

    def state(self) -> RotationReply:
        """This node's report to the leader of a rotation: the fingerprints of the peer secrets that it has."""
        rotation = self.rotation
        return RotationReply(
            node_id=self._driver.peers.identity().node_id,
            signing=fingerprint(self._credentials.secret),
            new=b"" if rotation is None else fingerprint(rotation.new),
            recipients={} if rotation is None else rotation.recipients,
        )

    # --- steps; each raises `SettingsError` if a file cannot be written ---

    async def trust(self, new: bytes, recipients: dict[str, str]) -> None:
        """The first step of a rotation: accept the peer secret `new` beside the one with which this node signs.

        It replaces the new secret of any earlier attempt. Raises `Conflict` if this node signs with that one already.
        """
        async with self._saving:
            secret, rotation = self._credentials.secret, self.rotation
            if rotation is not None and secret == rotation.new != new:
                raise Conflict("An earlier rotation is unfinished: run `retinue rotate --finish`.")
            old = secret if rotation is None else rotation.old
            await self._save(secret, Rotation(old, new, recipients))

    async def sign(self, new: bytes) -> None:
        """The second step of a rotation: sign with the peer secret `new`, which this node trusts already."""
        async with self._saving:
            await self._save(new, self.rotation)

    async def drop(self, new: bytes) -> None:
        """The last step of a rotation: drop the old peer secret, and trust only `new`.

        The links whose other end has not proved that it knows `new` are closed.
        """
        async with self._saving:
            await self._save(new, None)
            self._driver.peers.close_untrusted()
            self._driver.on_access_change()

    async def _save(self, secret: bytes, rotation: Rotation | None) -> None:
        if self._file is None:
            raise Conflict("It has no peer_secret_file: give all nodes the same one first.")
        trusted = secret_files.trusted_secrets(secret, rotation)
        if self._credentials.tls:
            await asyncio.to_thread(secret_files.save_ca, self._file, trusted)
        await asyncio.to_thread(secret_files.save, self._file, secret, rotation)
        if trusted != self._credentials.trusted:
            self._credentials.replace(secret, trusted)
            log.info("peer secret: %s", _stage(secret, rotation))
        self.rotation = rotation

    # --- the leader's requests ---

    def _on_request(self, link: Link, request: RotationRequest) -> None:
        task = asyncio.create_task(self._respond(link, request))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _respond(self, link: Link, request: RotationRequest) -> None:
        try:
            replica = self._driver.replica
            followed = owner_of(replica.promised, replica.nodes) if replica.promised else None
            if not is_member_name(link.peer) or number_of(link.peer) != followed:
                raise Conflict(f"It does not follow {self._driver.directory.naming.name(link.peer)}.")
            reply = await self._take_step(link, request)
        except RetinueError as error:
            reply = RotationReply(problem=error.detail)
        link.reply(reply)

    async def _take_step(self, link: Link, request: RotationRequest) -> RotationReply:
        if request.step is RotationStep.REPORT:
            self._recipient = Recipient()
            return msgspec.structs.replace(self.state(), public_key=self._recipient.public_key)
        if request.step is RotationStep.TRUST:
            await self.trust(self._opened(request.envelope, link), request.recipients)
            return RotationReply()
        proofs = {secret: link.proof(secret, of_dialer=True) for secret in self._credentials.trusted}
        new = next((secret for secret, proof in proofs.items() if hmac.compare_digest(proof, request.proof)), None)
        if new is None:
            raise Conflict("It does not have the new secret.")
        if request.step is RotationStep.SIGN:
            await self.sign(new)
            link.secret = new
        else:
            await self.drop(new)
        return RotationReply(proof=link.proof(new, of_dialer=False))

    def _opened(self, envelope: bytes, link: Link) -> bytes:
        recipient, self._recipient = self._recipient, None
        try:
            if recipient is not None:
                return recipient.open(envelope, link.secret)
        except ValueError:
            pass
        raise Conflict("It cannot decrypt the new secret.")


def _stage(secret: bytes, rotation: Rotation | None) -> str:
    if rotation is None:
        return "the old one is dropped"
    return "signing with the new one" if secret == rotation.new else "a new one is trusted"
