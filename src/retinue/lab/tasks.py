"""A task group that cancels all its tasks when a task fails. `asyncio.gather` would let them run on."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager


@asynccontextmanager
async def tasks() -> AsyncIterator[asyncio.TaskGroup]:
    """Tasks that end with the block. The first error of any of them is raised, and ends the others."""
    try:
        async with asyncio.TaskGroup() as group:
            yield group
    except ExceptionGroup as errors:
        first = errors.exceptions[0]
    else:
        return
    raise first  # Raised outside the handler, the error keeps its own cause.
