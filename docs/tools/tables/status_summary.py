"""The fields of the summary in `GET /status`, from their schema."""

import msgspec

from docs.tools.markup import table
from retinue.plumbing.status import Summary


def render() -> str:
    """The table of fields."""
    fields = msgspec.json.schema(Summary)["$defs"][Summary.__name__]["properties"]
    return table(["field", "meaning"], ([f"`{name}`", field["description"]] for name, field in fields.items()))
