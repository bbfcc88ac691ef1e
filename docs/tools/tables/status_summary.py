"""The fields of the summary in `GET /status`, from their schema."""

import msgspec

from docs.tools.markup import paragraph
from retinue.plumbing.status import Summary


def render() -> str:
    """A sentence that names the fields."""
    *most, last = (f"`{field.encode_name}`" for field in msgspec.structs.fields(Summary))
    return paragraph(f"The summary has the fields {', '.join(most)} and {last}. The page `/docs` describes each.")
