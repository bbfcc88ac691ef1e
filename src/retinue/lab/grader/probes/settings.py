"""The variables with which a solution sets its quorum and delays, and the units in which it may read the delays."""

import re
from collections.abc import Iterable, Mapping
from typing import NamedTuple

_QUORUM = re.compile(r"(?i)quorum|write.?concern|(required|min|write).?(acks|confirmations)|acks.?required|^W$")
_DELAY = re.compile(r"(?i)delay|(?<![a-z])lag|latency")
_OTHER = re.compile(r"(?i)timeout|retry|backoff|start|connect|interval|(?<![a-z])read|wait|enable|test")
_AMOUNT = re.compile(r"(\d*\.?\d+(?:e-?\d+)?) *(ms|s)?")


class Unit(NamedTuple):
    """A unit in which a solution may read its delays."""

    name: str
    ms: float
    is_whole: bool = False
    suffix: str = ""

    def text(self, ms: float) -> str:
        """Format a delay in this unit, as the value of a variable."""
        return f"{round(ms / self.ms) if self.is_whole else round(ms / self.ms, 3)}{self.suffix}"

    def rounded(self, ms: float) -> float:
        """The delay in ms that a solution gets after `ms` has been rounded to this unit."""
        return round(ms / self.ms) * self.ms if self.is_whole else ms


MILLISECONDS = Unit("milliseconds", 1, is_whole=True)
SECONDS = Unit("seconds", 1000)
WHOLE_SECONDS = Unit("whole seconds", 1000, is_whole=True)
MICROSECONDS = Unit("microseconds", 0.001, is_whole=True)


class Variables(NamedTuple):
    """The names of a solution's settings: environment variables, or options such as `--quorum`."""

    quorum: tuple[str, ...] = ()
    min_delay: tuple[str, ...] = ()
    max_delay: tuple[str, ...] = ()
    own: Mapping[str, str] = {}
    """The values that the compose file gives these variables. A name without a value was found only in the source."""
    source_has_ms: bool = False
    """Whether the source code seems to convert a delay from milliseconds."""

    @classmethod
    def among(cls, own: Mapping[str, str], in_source: Iterable[str] = (), *, source_has_ms: bool = False) -> Variables:
        """Recognise the variables for the quorum and the delays by their names.

        `own` has the variables that the project sets. The names `in_source`, found in its source code, count only for a
        setting for which `own` has none.
        """
        numeric = [name for name, text in own.items() if not text.strip() or _AMOUNT.fullmatch(text.strip())]
        others = [name for name in in_source if name not in own]

        def named(*patterns: re.Pattern[str]) -> tuple[str, ...]:
            def fits(name: str) -> bool:
                return all(pattern.search(name) for pattern in patterns) and not _OTHER.search(name)

            return tuple(filter(fits, numeric)) or tuple(filter(fits, others))

        quorum = named(_QUORUM)
        low, high = named(_DELAY, re.compile("(?i)min")), named(_DELAY, re.compile("(?i)max"))
        return cls(
            quorum, low, high, {name: own[name] for name in (*quorum, *low, *high) if name in own}, source_has_ms
        )

    def units(self) -> list[Unit]:
        """The units to try, the likeliest first. A write then shows whether the delay is in force."""
        if not self.max_delay:
            return []
        name = self.max_delay[0]
        amount = _AMOUNT.fullmatch(self.own.get(name, "").strip())
        if amount and amount[2]:
            return [MILLISECONDS._replace(suffix="ms") if amount[2] == "ms" else SECONDS._replace(suffix="s")]
        if re.search(r"(?i)[_-]us$|micro", name):
            return [MICROSECONDS, MILLISECONDS]
        largest = float(amount[1]) if amount else 0.0
        says_ms, says_s = re.search(r"(?i)ms$|milli|[_-]ms[_-]", name), re.search(r"(?i)[_-]s$|sec", name)
        is_ms = says_ms or (not says_s and (largest >= 20 or (self.source_has_ms and not 0 < largest < 1)))
        return [MILLISECONDS, SECONDS, WHOLE_SECONDS] if is_ms else [SECONDS, MILLISECONDS, WHOLE_SECONDS]


class StartSettings(NamedTuple):
    """The settings of one start. What is `None` stays as the project has it."""

    quorum: int | None = None
    unit: Unit | None = None
    min_ms: float = 0.0
    max_ms: float = 0.0

    def with_delays(self, min_ms: float, max_ms: float) -> StartSettings:
        """A copy of these settings with other delays, rounded to the unit. Without a unit, nothing changes."""
        if self.unit is None:
            return self
        return self._replace(min_ms=self.unit.rounded(min_ms), max_ms=self.unit.rounded(max_ms))

    def values(self, variables: Variables) -> dict[str, str]:
        """The text of each variable that these settings change."""
        values = {} if self.quorum is None else dict.fromkeys(variables.quorum, str(self.quorum))
        if self.unit is not None:
            values |= dict.fromkeys(variables.min_delay, self.unit.text(self.min_ms))
            values |= dict.fromkeys(variables.max_delay, self.unit.text(self.max_ms))
        return values
