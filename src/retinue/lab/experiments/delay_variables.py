"""The simulated delays of `./run.sh perf`, which also come from the environment variables of `retinue start`.

An option takes precedence over a variable, and a variable over the preset.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

from retinue.lab.options import PRESETS, option_name
from retinue.plumbing.settings import DEFINITIONS, RANDOM_DELAYS, Settings, collect

PERF_PRESET = "classic"
"""The only preset that variables override. A user who names another preset has chosen its delays."""

_FIELDS = {name: name.removeprefix("delay_") for name in (*RANDOM_DELAYS, "distances_ms")}
"""For each delay setting of a node, the name of the experiment's setting."""

_DEFAULT_SOURCES = {"min_delay_ms": "the default MIN_DELAY", "max_delay_ms": "the default MAX_DELAY"}


class Delays(NamedTuple):
    """The delay settings that environment variables add to the options of a run."""

    values: Mapping[str, Any] = {}
    """The values from the variables, by the name of the experiment's setting."""
    source: str = ""
    """Where the run's delays come from, such as "the variable MIN_DELAY and --max-delay-ms"."""
    notices: tuple[str, ...] = ()
    """Messages that say which option each variable sets. They precede the run, whose messages name only options."""

    @property
    def options(self) -> list[str]:
        """The options that give the same delays without the variables."""
        return [_as_option(field, value) for field, value in self.values.items()]


def read_delays(preset: str, given: Mapping[str, Any], environ: Mapping[str, str]) -> Delays:
    """The delays of a run with this preset and the `given` options. Raises the `SettingsError` of a node."""
    flags = {name: given[field] for name, field in _FIELDS.items() if field in given}
    sources = {name: option_name(_FIELDS[name]) for name in flags}
    is_perf = preset == PERF_PRESET
    values, variables = collect({}, _not_overridden(environ, flags) if is_perf else {})
    defaults = {}
    if not (flags | values).get("distances_ms"):
        defaults = {name: PRESETS[preset].settings.get(name, 0.0) for name in _DEFAULT_SOURCES}
        sources = {name: _DEFAULT_SOURCES[name] if is_perf else f"--preset {preset}" for name in defaults} | sources
    labels = sources | {name: f"the variable {variable}" for name, variable in variables.items()}
    source = " and ".join(dict.fromkeys(labels.values()))
    if not values:
        return Delays(source=source)
    # A follower checks the delays as a leader does, but needs no list of followers.
    node = Settings(role="follower", sources=sources | variables, **(defaults | values | flags))
    read = {_FIELDS[name]: getattr(node, name) for name in values}
    notices = (f"{variables[name]} sets {_as_option(_FIELDS[name], getattr(node, name))}." for name in values)
    return Delays(read, source, (*node.warnings, *notices))


def _not_overridden(environ: Mapping[str, str], flags: Mapping[str, Any]) -> dict[str, str]:
    """The environment variables that set delays, without those that the command-line `flags` override.

    A flag for distances overrides all variables of random delays, and the other way round.
    """
    if flags.get("distances_ms"):
        return {}
    wanted = {*RANDOM_DELAYS} - {*flags} if flags else {*_FIELDS}
    names = [name for setting in DEFINITIONS if setting.name in wanted for name in setting.environment]
    return {name: environ[name] for name in names if name in environ}


def _as_option(field: str, value: object) -> str:
    items = value if isinstance(value, tuple) else (value,)
    return f"{option_name(field)}={','.join(str(item).removesuffix('.0') for item in items)}"
