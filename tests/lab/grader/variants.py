"""Solutions of the exercise that differ in their API, their variables, their compose layout and their faults."""

import random
from dataclasses import dataclass, replace

from tests.lab.grader.compose_files import Layout, draw_layout
from tests.lab.grader.projects import node_commands, write_project

__all__ = ["FAULTS", "HOSTILE", "NOTES", "PERL_FAULTS", "QUIRKS", "Variant", "draw", "node_commands", "write_project"]

FAULTS = {
    "writes fail": ("before storing", "after storing"),
    "lost sends": ("cancelled",),
    "old value wins": (
        "no versions",
        "timestamps in whole seconds",
        "no versions with a per-key lock",
        "leader applies in another order",
    ),
    "sends queue in a pool": ("pool of 10", "pool of 50", "pool of 100", "queue per follower"),
    "requests queue": ("lock held while replicating", "blocked event loop", "4 server threads", "8 server threads"),
    "sends one by one": ("in list order", "sleeps block the event loop"),
    "waits for all": ("with a timeout", "without a timeout"),
    "waits for too many": ("one more",),
    "waits for fixed followers": ("in list order",),
    "a dead follower fails writes": ("first error", "health check"),
    "leader counted": ("count starts at 1",),
    "quorum ignored": ("always 1", "always 3"),
    "success without quorum": ("not waiting", "count ignored"),
    "failure only in the body": ("success false", "partial failure", "prose"),
    "delete not sent": ("local only",),
    "delete comes back": ("no tombstones",),
    "follower takes writes": ("no role check",),
    "delay not random": ("constant", "shared", "per follower"),
    "delay in the follower": ("before storing",),
    "followers share a container": ("background processes",),
    "versions restart": ("one counter", "counter per key"),
    "failed write is visible": ("stored first",),
}
NOTES = ("failure only in the body", "versions restart", "failed write is visible")
PERL_FAULTS = {
    name: FAULTS[name]
    for name in ("lost sends", "leader counted", "failure only in the body", "followers share a container")
} | {"old value wins": ("no versions",)}
HOSTILE = ("endless stream", "huge body", "endless headers", "deep nesting", "markup")
# No faults, but they can look like some, or hide some.
QUIRKS = ("costly sends", "short timeout", "slow first write", "gives up after 2 s")

# The key and the value go in a JSON body unless the route names them.
COMMON_ROUTES = {
    "write": (
        "PUT /kv/{key}",
        "POST /write",
        "POST /set",
        "POST /put",
        "POST /kv",
        "POST /set?key={key}&value={value}",
        "POST /set/{key}/{value}",
    ),
    "read": ("GET /kv/{key}", "GET /get/{key}", "GET /read/{key}", "GET /read?key={key}", "GET /get?key={key}"),
    "dump": ("GET /dump", "GET /data", "GET /all", "GET /store", "GET /state", "GET /kv", None, None),
    "delete": ("DELETE /kv/{key}", "DELETE /delete/{key}", "DELETE /delete?key={key}", "POST /delete", None, None),
}
UNUSUAL_ROUTES = {
    "write": ("POST /api/v2/records", "PUT /shelf/items/{key}", "POST /ledger/save?key={key}&value={value}"),
    "read": ("GET /api/v2/records/{key}", "GET /shelf/items/{key}", "GET /ledger/lookup?key={key}"),
    "dump": ("GET /api/v2/everything", "GET /shelf/inventory", None),
    "delete": ("DELETE /api/v2/records/{key}", "DELETE /shelf/items/{key}", None),
}
DELAY_UNITS = ("named ms", "integer ms", "seconds")
DELAYS_MS = ((0, 0), (0, 10), (0, 1000), (1, 50), (50, 500), (100, 1000))


@dataclass(frozen=True)
class Api:
    write: str
    read: str
    dump: str | None
    delete: str | None
    follower_read: str | None = None  # where it is not the leader's
    replicate: str = "POST /replicate"
    health: str | None = None
    found_in: str = "common paths"  # or only in the "source", or only in "openapi"
    openapi: bool = False
    schema: str = "flat"
    versions: str = "never"  # in responses
    write_status: int = 200
    absent_status: int = 404
    failure_status: int = 503
    follower_writes: str = "refused"


PERL_API = Api("POST /set", "GET /get/{key}", "GET /dump", None)


@dataclass(frozen=True)
class Variant:
    language: str
    api: Api
    layout: Layout
    quorum_variable: str
    quorum: int
    delay_variables: tuple[str, str]
    delay_unit: str
    delays_ms: tuple[int, int]
    faults: tuple[tuple[str, str], ...] = ()  # name and form
    hostile: str | None = None
    quirk: str | None = None

    @property
    def units_per_second(self):
        return 1 if self.delay_unit == "seconds" else 1000

    @property
    def environment(self):
        """The leader's quorum and delay variables, as compose resolves them."""
        delays = (f"{ms * self.units_per_second / 1000:g}" for ms in self.delays_ms)
        return {self.quorum_variable: str(self.quorum), **dict(zip(self.delay_variables, delays, strict=True))}

    @property
    def dialect(self):
        """The leader's routes, as --dialect takes them."""
        return ", ".join(filter(None, (self.api.write, self.api.read, self.api.dump, self.api.delete)))

    def with_fault(self, fault, form=None):
        """This variant with one more fault, by default in its first form, and with what that fault needs."""
        forms = faults_of(self.language)[fault]
        if form is not None and form not in forms:
            raise ValueError(f"{fault!r} has no form {form!r} in {self.language}; choose from {forms}")
        api, layout = self.api, self.layout
        if fault.startswith("delete") and api.delete is None:
            api = replace(api, delete=routes_for(api.found_in)["delete"][0])
        if fault == "delay in the follower":
            layout = replace(layout, variables_on_followers=True)
        if fault == "followers share a container":
            layout = replace(layout, followers="one container")
        faults = dict(self.faults) | {fault: form or forms[0]}
        return replace(self, api=api, layout=layout, faults=tuple(faults.items()))

    def with_hostility(self, form):
        if form not in HOSTILE or self.language != "python":
            raise ValueError(f"no hostile form {form!r} in {self.language}")
        return replace(self, hostile=form)


def faults_of(language):
    return {"python": FAULTS, "perl": PERL_FAULTS}[language]


def routes_for(found_in):
    return COMMON_ROUTES if found_in == "common paths" else UNUSUAL_ROUTES


def draw_api(rng):
    found_in = rng.choice(("common paths",) * 4 + ("source", "openapi"))
    choices = routes_for(found_in)
    routes = {name: rng.choice(options) for name, options in choices.items()}
    other_read = rng.choice([route for route in choices["read"] if route != routes["read"]])
    return Api(
        **routes,
        follower_read=other_read if rng.random() < 0.15 else None,
        replicate=rng.choice(("POST /replicate", "POST /internal/replicate", "POST /sync")),
        health=rng.choice(("GET /health", "GET /status", None)),
        found_in=found_in,
        openapi=rng.random() < 0.4 if found_in == "common paths" else found_in == "openapi",
        schema=rng.choice(("flat", "wrapped", "keyed", "prose")),
        versions=rng.choice(("never", "always", "puts only")),
        write_status=rng.choice((200, 200, 201)),
        absent_status=rng.choice((404, 404, 200)),
        failure_status=rng.choice((500, 503, 504)),
        follower_writes=rng.choice(("refused", "no route", "forwarded")),
    )


def draw(seed, fault=None, language="python"):
    """The variant of a seed. A fault changes only what it needs, and its form is drawn too."""
    rng = random.Random(seed)
    api, layout = draw_api(rng), draw_layout(rng)
    if language == "perl":
        api, layout = PERL_API, replace(layout, followers="services")
    unit = rng.choice(DELAY_UNITS)
    name = rng.choice(("DELAY", "DELAY", "REPLICATION_DELAY")) + ("_MS" if unit == "named ms" else "")
    variant = Variant(
        language=language,
        api=api,
        layout=layout,
        quorum_variable=rng.choice(("WRITE_QUORUM", "WRITE_QUORUM", "QUORUM", "QUORUM_SIZE")),
        quorum=rng.randint(1, 5),
        delay_variables=(f"MIN_{name}", f"MAX_{name}"),
        delay_unit=unit,
        delays_ms=rng.choice(DELAYS_MS),
    )
    return variant.with_fault(fault, rng.choice(faults_of(language)[fault])) if fault else variant
