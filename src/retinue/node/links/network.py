"""Simulated network: delays, loss and partitions on the links of this node.

Each link has `LinkConditions` (a delay distribution and a loss probability), and may be cut. All links share the same
conditions unless one overrides them. They can be changed at run time.

* The delay is drawn per entry and follower. Only replicated entries are delayed.
* Loss drops an entry, or any other message, that this node sends on a link. It affects one direction: to lose
  acknowledgements as well, set it on the other node too.
* With in-order delivery an entry arrives no sooner than those sent before it, as on one TCP connection (head-of-line
  blocking). Otherwise entries can be reordered.
* A cut affects both directions of the link, at whichever end it is set. TCP stays open, as with a pulled cable.
* A node that is held back drops the entries and snapshots that a leader sends it, and nothing else. So it remains a
  follower that counts as healthy, which serves ever older data.

Only a leader sends entries, so its delays are those of the cluster. Its followers adopt them, and simulate the same
when they lead (`node/driver/cluster_delays.py`). Everything else stays local to the node on which it is set.

Bandwidth, duplication and correlated delays are not simulated. With a seed, the draws of one link depend only on the
seed and the peer's name, never on the traffic of other links.
"""

import math
import random
from collections.abc import Collection, Mapping
from statistics import NormalDist
from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Meta, UnsetType

from retinue.errors import InvalidValue, SettingsConflict
from retinue.plumbing.settings import DELAY_MAX_MS, Distribution

# Standard deviation of the logarithm of a lognormal delay. 0.5 gives a tail typical of round trips on shared networks:
# p99 is 3.2 times the median.
LOGNORMAL_SIGMA = 0.5

# Minimum retransmission timeout, so that a busy but healthy follower is not sent everything twice.
RETRANSMIT_FLOOR_MS = 1000.0

# The quantile that counts as the maximum of an unbounded distribution: one draw in a million is larger.
LARGEST_DRAW = 1 - 1e-6

Delay = Annotated[float, Meta(ge=0, le=DELAY_MAX_MS)]
Share = Annotated[float, Meta(ge=0, le=1)]

_NORMAL = NormalDist()


class LinkConditions(msgspec.Struct, frozen=True):
    """The simulated conditions of one link. The fields are named like the settings.

    The delay in milliseconds, with `a` = `min_delay_ms` and `b` = `max_delay_ms`, which is not below `a`:

    * `uniform`: between a and b, all values equally likely; mean (a + b) / 2
    * `fixed`: always b; a does not matter
    * `exponential`: a plus an exponential of mean b - a, so the mean is b; more than a third of the draws lie above b
    * `lognormal`: a plus a lognormal of median (b - a) / 2 and sigma 0.5; mean a + 0.567 (b - a); 8 % lie above b
    """

    delay_distribution: Distribution = "uniform"
    min_delay_ms: float = 0.0
    max_delay_ms: float = 0.0
    loss: float = 0.0
    """The probability that a message is dropped."""
    in_order_delivery: bool = False
    """Whether entries arrive in the order in which they were sent."""

    @property
    def delayed(self) -> bool:
        """Whether delays are drawn at all."""
        return self.max_delay_ms > 0

    @property
    def active(self) -> bool:
        """Whether the link has a delay or loss."""
        return self.max_delay_ms > 0 or self.loss > 0

    def quantile(self, p: float) -> float:
        """The delay in milliseconds that a fraction `p` of the draws does not exceed; `p` in [0, 1)."""
        width_ms = self.max_delay_ms - self.min_delay_ms
        if self.delay_distribution == "uniform":
            return self.min_delay_ms + width_ms * p
        if self.delay_distribution == "fixed":
            return self.max_delay_ms
        if self.delay_distribution == "exponential":
            return self.min_delay_ms - width_ms * math.log1p(-p)
        over_ms = width_ms / 2 * math.exp(LOGNORMAL_SIGMA * _NORMAL.inv_cdf(p)) if p > 0 else 0.0
        return self.min_delay_ms + over_ms


class LinkPatch(msgspec.Struct, forbid_unknown_fields=True):
    """The simulated network on the link to one member."""

    min_delay_ms: Delay | UnsetType = msgspec.field(name="min_ms", default=UNSET)
    max_delay_ms: Delay | UnsetType = msgspec.field(name="max_ms", default=UNSET)
    delay_distribution: Distribution | UnsetType = msgspec.field(name="distribution", default=UNSET)
    loss: Share | UnsetType = UNSET
    in_order_delivery: bool | UnsetType = msgspec.field(name="in_order", default=UNSET)
    cut: bool | UnsetType = UNSET


class NetworkPatch(msgspec.Struct, forbid_unknown_fields=True):
    """The simulated network on all links that have no value of their own, and on single links."""

    min_delay_ms: Delay | UnsetType = UNSET
    max_delay_ms: Delay | UnsetType = UNSET
    delay_distribution: Distribution | UnsetType = UNSET
    loss: Share | UnsetType = UNSET
    in_order_delivery: bool | UnsetType = UNSET
    seed: int | UnsetType | None = UNSET
    links: (
        Annotated[dict[str, LinkPatch | None], Meta(description="By the other member; `null` ends them all.")]
        | UnsetType
        | None
    ) = UNSET
    cut: Annotated[list[str], Meta(description="The members whose links pass nothing.")] | UnsetType = UNSET
    held_back: Annotated[bool, Meta(description="Whether this node drops all writes of its leader.")] | UnsetType = (
        UNSET
    )


class DelayStamp(msgspec.Struct, frozen=True, array_like=True):
    """The place of a node's delays among the changes of the cluster's. The default is that of a node at its start."""

    epoch: int = 0
    number: int = 0
    settings: dict[str, int] = {}
    """For each node that has led, a checksum of the delays in its settings at that time."""

    @property
    def order(self) -> tuple[int, int]:
        """A value that is greater for a later change."""
        return self.epoch, self.number


def fixed_delays(delays_ms: Mapping[str, float]) -> dict[str, LinkPatch | None]:
    """Link patches with a fixed delay per peer, to simulate near and far data centres."""
    return {
        peer: LinkPatch(min_delay_ms=delay_ms, max_delay_ms=delay_ms, delay_distribution="fixed")
        for peer, delay_ms in delays_ms.items()
    }


class _LinkRng:
    """The random generators of one link. Delay and loss have one each, so that loss does not change the delays."""

    def __init__(self, seed: int | None, peer: str) -> None:
        self.delay = random.Random(None if seed is None else f"{seed}/{peer}/delay")  # noqa: S311 - a simulation
        self.loss = random.Random(None if seed is None else f"{seed}/{peer}/loss")  # noqa: S311 - a simulation


class Network:
    """The simulated conditions of all links of one node."""

    quiet: bool
    """Whether no link has a delay, loss or cut."""
    delayed: bool
    """Whether any link has a delay."""
    delays: NetworkPatch
    """The patch with which other nodes simulate the same delays."""

    def __init__(self, shared: LinkConditions | None = None, *, seed: int | None = None) -> None:
        self.shared = LinkConditions() if shared is None else shared
        self.seed = seed
        self.is_held_back = False
        self.quiet = not self.shared.active
        self.delayed = self.shared.delayed
        self._overrides: dict[str, dict[str, Any]] = {}
        self._cut: frozenset[str] = frozenset()
        self._per_link: dict[str, LinkConditions] = {}
        self._rngs: dict[str, _LinkRng] = {}
        self.delays = self._delay_patch()

    def conditions(self, peer: str) -> LinkConditions:
        """The effective conditions of the link with `peer`."""
        return self._per_link.get(peer, self.shared)

    def active(self, peer: str) -> bool:
        """Whether the link with `peer` is delayed, lossy or cut."""
        return not self.quiet and (peer in self._cut or self.conditions(peer).active)

    def cut(self, peer: str) -> bool:
        """Whether the link with `peer` is cut."""
        return peer in self._cut

    def draw_delay_ms(self, peer: str) -> float:
        """The delay of the next entry to `peer`, in milliseconds; 0 where none is simulated, without a draw."""
        return self.draw_delays_ms(peer, 1)[0]

    def draw_delays_ms(self, peer: str, count: int) -> list[float]:
        """The delays of the next `count` entries to `peer`; see `draw_delay_ms`."""
        conditions = self.conditions(peer)
        if conditions.max_delay_ms == 0:
            return [0.0] * count
        draw = self._rng_for(peer).delay.random
        if conditions.delay_distribution == "uniform":
            # `quantile`, inlined: the leader draws five delays for every write.
            low_ms, width_ms = conditions.min_delay_ms, conditions.max_delay_ms - conditions.min_delay_ms
            return [low_ms + width_ms * draw() for _ in range(count)]
        quantile = conditions.quantile
        return [quantile(draw()) for _ in range(count)]

    def lost(self, peer: str) -> bool:
        """Draw whether the next message to `peer` is lost. Draws nothing on a link without loss."""
        if self.quiet:
            return False
        loss = self.conditions(peer).loss
        return loss > 0 and self._rng_for(peer).loss.random() < loss

    @property
    def largest_ms(self) -> float:
        """The largest delay of any link."""
        return max(c.quantile(LARGEST_DRAW) for c in (self.shared, *self._per_link.values()))

    @property
    def retransmit_ms(self) -> float:
        """The retransmission timeout, which exceeds the largest delay of any link."""
        return max(RETRANSMIT_FLOOR_MS, 1.2 * self.largest_ms + 200)

    def settings(self, name: str = "") -> dict[str, object]:
        """The effective settings of the node `name`, in the schema of `NetworkPatch`."""
        links = {peer: msgspec.to_builtins(LinkPatch(**own)) for peer, own in self._overrides.items() if peer != name}
        faults = {"links": links, "cut": sorted(self._cut), "held_back": self.is_held_back}
        return msgspec.structs.asdict(self.shared) | {"seed": self.seed} | faults

    def configure(self, patch: NetworkPatch, peers: Collection[str]) -> None:
        """Apply `patch` atomically. `peers` are the members that this node has links with.

        A link patch of `None` resets that link. `links=None` resets all links, except for cuts. Setting `seed`, even to
        the same value, restarts all random sequences. Raises `InvalidValue` for a member that is not a peer, and
        `SettingsConflict` for a minimum delay above the maximum.
        """
        own, cut = {} if patch.links is None else dict(self._overrides), set(self._cut)
        for peer, link in (patch.links or {}).items():
            check_peer(peer, peers)
            if link is None:
                own.pop(peer, None)
                cut.discard(peer)
                continue
            if link.cut is not UNSET:
                (cut.add if link.cut else cut.discard)(peer)
            if changes := _conditions_in(link):
                own[peer] = own.get(peer, {}) | changes
        if patch.cut is not UNSET:
            for peer in patch.cut:
                check_peer(peer, peers)
            cut = set(patch.cut)
        self._apply(_changed(self.shared, _conditions_in(patch)), own, cut)
        if patch.held_back is not UNSET:
            self.is_held_back = patch.held_back
        if patch.seed is not UNSET:
            self.seed = patch.seed
            self._rngs = {}  # not cleared in place: a shallow copy for a dry run shares the dict

    def adopt(self, delays: NetworkPatch) -> None:
        """Adopt the `delays` of another node, including those of its link with this one."""
        own = {
            peer: {"loss": conditions["loss"]} for peer, conditions in self._overrides.items() if "loss" in conditions
        }
        for peer, link in (delays.links or {}).items():
            if link is not None:
                own[peer] = own.get(peer, {}) | _conditions_in(link)
        self._apply(_changed(self.shared, _conditions_in(delays)), own, self._cut)

    def _apply(self, shared: LinkConditions, own: dict[str, dict[str, Any]], cut: Collection[str]) -> None:
        per_link = {peer: _changed(shared, changes, peer) for peer, changes in own.items()}
        self.shared, self._overrides, self._cut, self._per_link = shared, own, frozenset(cut), per_link
        self.quiet = not cut and not any(c.active for c in (shared, *per_link.values()))
        self.delayed = any(c.delayed for c in (shared, *per_link.values()))
        self.delays = self._delay_patch()

    def _delay_patch(self) -> NetworkPatch:
        links = {
            peer: {name: value for name, value in own.items() if name != "loss"}
            for peer, own in self._overrides.items()
        }
        shared = msgspec.structs.asdict(self.shared)
        del shared["loss"]
        return NetworkPatch(**shared, links={peer: LinkPatch(**own) for peer, own in links.items() if own})

    def _rng_for(self, peer: str) -> _LinkRng:
        rng = self._rngs.get(peer)
        if rng is None:
            rng = self._rngs[peer] = _LinkRng(self.seed, peer)
        return rng


def _conditions_in(patch: NetworkPatch | LinkPatch) -> dict[str, Any]:
    """The fields of `LinkConditions` that `patch` changes."""
    named = {name: getattr(patch, name) for name in LinkConditions.__struct_fields__}
    return {name: value for name, value in named.items() if value is not UNSET}


def _changed(conditions: LinkConditions, changes: Mapping[str, Any], peer: str | None = None) -> LinkConditions:
    """Apply `changes` to the shared conditions, or to those of the link with `peer`."""
    changed = msgspec.structs.replace(conditions, **changes)
    if changed.min_delay_ms > changed.max_delay_ms:
        low, high = (
            ("min_delay_ms", "max_delay_ms") if peer is None else (f"links.{peer}.min_ms", f"links.{peer}.max_ms")
        )
        raise SettingsConflict(
            f"{low}={changed.min_delay_ms:.12g} would be above {high}={changed.max_delay_ms:.12g}, so nothing was "
            "changed: send both, with the minimum not above the maximum."
        )
    return changed


def check_peer(name: str, peers: Collection[str]) -> None:
    """Raise `InvalidValue` unless `name` is among the `peers`."""
    if name not in peers:
        raise InvalidValue(f"There is no link with a member {name!r}: this node has links with {', '.join(peers)}.")
