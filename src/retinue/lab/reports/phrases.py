"""Parts of the sentences with which reports answer their questions."""

from collections.abc import Iterable, Sequence


def rounded(number: float) -> str:
    """A measured number: whole from 100 on, with one decimal from 1 on, and with two significant digits below."""
    if abs(number) >= 100:
        return f"{number:,.0f}"
    return f"{number:.1f}".removesuffix(".0") if abs(number) >= 1 else f"{number:.2g}"


def listed(parts: Iterable[str]) -> str:
    """Join one or more parts, as in "a, b and c"."""
    *others, last = parts
    return f"{', '.join(others)} and {last}" if others else last


def ends[T](items: Sequence[T]) -> list[T]:
    """The first and the last item, or the only one."""
    return [items[0], items[-1]] if len(items) > 1 else list(items)


def but_failed(failed: int, sent: int, what: str) -> str:
    """The clause that ends an answer whose figures leave out failures, such as ", but 2 of 9 writes failed"."""
    return f", but {failed:,} of {sent:,} {what} failed" if failed else ""
