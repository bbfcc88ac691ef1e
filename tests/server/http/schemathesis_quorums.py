"""Schemathesis hook that leaves a valid write one quorum. No schema can say that its query and its body must agree."""

import schemathesis

NAMES = ("w", "quorum", "write_quorum")


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.path in ("/set", "/write") and isinstance(case.body, dict) and case.meta.generation.mode.is_positive:
        named = [(part, name) for part in (case.body, case.query) for name in NAMES if part.get(name) is not None]
        for part, name in named[1:]:
            del part[name]
