"""What the commands of all collections share: how they are declared."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial, wraps
from typing import TYPE_CHECKING

from retinue.resp.commands.table import COMMANDS, ONE_KEY, WRITE, command
from retinue.resp.draft import Atomic, Draft
from retinue.resp.edits import Edits
from retinue.resp.keys import key_to_find

if TYPE_CHECKING:
    from retinue.resp.client_state import ClientState

Editor = Callable[[Edits, list[bytes]], bytes]


def run_editor(editor: Editor, arguments: list[bytes], draft: Draft) -> bytes:
    """Run a command that changes collections, and return its reply. Raises `CommandError` and `Aborted`."""
    edits = Edits(draft)
    reply = editor(edits, arguments)
    edits.keep()
    return reply


def editing(names: str, arity: int, keys: tuple[int, int, int] = ONE_KEY, **fields: bool) -> Callable[[Editor], Editor]:
    """Like `command`, for a function that changes collections through `Edits`. It may be run more than once."""

    def add(editor: Editor) -> Editor:
        @wraps(editor)
        def run(client: ClientState, arguments: list[bytes]) -> Atomic:
            named = COMMANDS[arguments[0].lower()].keys_in(arguments)
            return Atomic(list(map(key_to_find, named)), partial(run_editor, editor, arguments))

        command(names, arity, WRITE, keys, **fields)(run)
        return editor

    return add
