"""A task group that cancels all its tasks when one fails. `asyncio.gather` would leave them running."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """Tasks that end with the block. The first error cancels the others and is raised unwrapped."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
    else:
        return
    raise first  # Raised outside the handler, the error keeps its own cause.
