"""The exceptions of `retinue.errors`, in the order of their HTTP status."""

from docs.tools.markup import table
from retinue import errors
from retinue.errors import RetinueError


def render() -> str:
    """The table of errors."""
    kinds = [each for each in vars(errors).values() if isinstance(each, type) and issubclass(each, RetinueError)]
    kinds.remove(RetinueError)
    kinds.sort(key=lambda kind: kind.status)
    return table(["error", "HTTP", "Redis", "outcome", "meaning"], map(_row, kinds))


def _row(kind: type[RetinueError]) -> list[str]:
    code = "" if kind.resp_code == RetinueError.resp_code else f"`{kind.resp_code}`"
    outcome = f"`{kind.outcome}`" if kind.outcome else ""
    return [f"`{kind.__name__}`", str(kind.status), code, outcome, kind.__doc__ or ""]
