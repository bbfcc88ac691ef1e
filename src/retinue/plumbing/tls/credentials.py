"""The secrets and certificates of one node: the only source for its three ports, `/ca.pem` and the link handshake."""

import logging
import ssl
import time
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

from retinue.errors import SettingsError
from retinue.plumbing.tls.identity import NODE_NAME

if TYPE_CHECKING:
    from retinue.plumbing.settings import Settings
    from retinue.plumbing.tls.contexts import NodeContexts

RENEW_AFTER_S = 86_400

log = logging.getLogger(__name__)


class Credentials:
    """The peer secrets of a node and, if `settings` turn TLS on, its certificates. Raises `SettingsError`.

    Certificates are renewed and reloaded when they are asked for, so none is stale after a suspend or a jump of the
    clock.
    """

    def __init__(self, secret: bytes, settings: Settings | None = None, clock: Callable[[], float] = time.time) -> None:
        self._settings = settings if settings is not None and settings.tls else None
        self._clock = clock
        self._own: NodeContexts | None = None
        self.former: Callable[[], tuple[bytes, ...]] = tuple
        """A function that returns the secrets of the clusters which this one has superseded, the latest first.

        Those secrets grant no access.
        """
        self._former_contexts: dict[bytes, NodeContexts] = {}
        self._operator: tuple[ssl.SSLContext, float] | None = None
        self._operator_stamps: object = None
        self._problems: dict[str, str] = {}
        self.replace(secret)
        self._load_operator()

    def replace(self, secret: bytes, also_trusted: Iterable[bytes] = ()) -> None:
        """Sign with `secret` from now on, and accept it and `also_trusted`. Open connections are not affected.

        Raises `SettingsError`, and then changes nothing.
        """
        trusted = tuple(dict.fromkeys((secret, *also_trusted)))
        if self._settings is not None:
            from retinue.plumbing.tls.contexts import NodeContexts

            try:
                self._own = NodeContexts(trusted, self._settings, self._clock())
            except OSError as error:
                raise SettingsError(f"The certificate of this node cannot be created: {error}.") from None
            self._own.accepting.sni_callback = self._choose_authority
            self._former_contexts = {}
        self.secret, self.trusted = secret, trusted

    @property
    def tls(self) -> bool:
        """Whether TLS is on. All methods below require that."""
        return self._settings is not None

    @property
    def ca_pem(self) -> str:
        """The certificates of all trusted CAs, the signing one first."""
        return self._current().ca_pem

    @property
    def expiry_s(self) -> float:
        """When the certificate that clients get expires, in seconds since 1970."""
        self._attempt(self._load_operator)
        return self._current().expiry_s if self._operator is None else self._operator[1]

    def for_clients(self) -> ssl.SSLContext:
        """The context for a new connection to the HTTP or Redis port."""
        self._attempt(self._load_operator)
        return self._current().for_clients if self._operator is None else self._operator[0]

    def for_accepting(self) -> ssl.SSLContext:
        """The context for a link that another node dials."""
        return self._current().accepting

    def for_dialing(self) -> ssl.SSLContext:
        """The context for a link that this node dials."""
        return self._current().dialing

    def for_watcher(self) -> tuple[bytes, bytes, str, str]:
        """What the watcher process needs to dial this node's peers with TLS.

        That is the certificate with its key, the key's password, `ca_pem` and `link_name`.
        """
        return self._current().for_watcher

    @property
    def link_name(self) -> str:
        """The server name for a link that this node dials. It identifies the CA of this node."""
        return self._current().link_name

    def _for_any_dialer(self) -> dict[str, ssl.SSLContext]:
        """The contexts that accept links, by `link_name`: one for each former secret, and last the current one."""
        from retinue.plumbing.tls.contexts import NodeContexts

        assert self._settings is not None, "TLS is on"
        own = self._current()
        for secret in self.former():
            if secret != self.secret and secret not in self._former_contexts:
                with suppress(OSError):  # The next connection tries again.
                    made = self._former_contexts[secret] = NodeContexts([secret], self._settings, self._clock())
                    made.accepting.sni_callback = self._choose_authority
        return {each.link_name: each.accepting for each in (*self._former_contexts.values(), own)}

    def _choose_authority(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
        """The SNI callback of the peer port: a dialer that names a former secret's CA gets a certificate from it."""
        if name != NODE_NAME:
            connection.context = self._for_any_dialer().get(name or "", self.for_accepting())

    def _current(self) -> NodeContexts:
        assert self._own is not None, "TLS is on"
        if abs(self._clock() - self._own.issued_s) >= RENEW_AFTER_S:
            self._attempt(self._renew)
        return self._own

    def _renew(self) -> None:
        self.replace(self.secret, self.trusted)

    def _load_operator(self) -> None:
        """Load the operator's certificate, unless its files are those that were loaded last."""
        settings = self._settings
        if settings is None or settings.tls_cert_file is None or settings.tls_key_file is None:
            return
        stamps = (_stamp(settings.tls_cert_file), _stamp(settings.tls_key_file))
        if stamps != self._operator_stamps:
            from retinue.plumbing.tls.contexts import operator_context

            self._operator = operator_context(settings.tls_cert_file, settings.tls_key_file)
            self._operator[0].sni_callback = self._choose_certificate
            self._operator_stamps = stamps
            if self._operator[1] < self._clock():
                log.warning("tls_cert_file=%s has expired, so clients refuse it: renew it.", settings.tls_cert_file)

    def _choose_certificate(self, connection: ssl.SSLSocket | ssl.SSLObject, name: str | None, _: object) -> None:
        """The SNI callback of the client ports: a client that asks for `NODE_NAME` gets the node's own certificate.

        Such a client trusts the cluster's CA, and could not verify the operator's certificate.
        """
        if name == NODE_NAME:
            connection.context = self._current().for_clients

    def _attempt(self, update: Callable[[], None]) -> None:
        """Run an update. If it fails, the previous certificate stays in use, and the reason is logged once."""
        try:
            update()
        except SettingsError as error:
            if self._problems.get(update.__name__) != error.detail:
                log.warning("%s The previous certificate stays in use.", error.detail)
            self._problems[update.__name__] = error.detail
        else:
            self._problems.pop(update.__name__, None)


def _stamp(file: Path) -> object:
    """A value that changes when the file is rewritten or replaced."""
    try:
        status = file.stat()
    except OSError:
        return None
    return status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns
