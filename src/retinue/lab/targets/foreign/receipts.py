"""Responses of other servers to writes. A 2xx acknowledges a write, unless its body reports a failure."""

import re
from collections.abc import Mapping

from retinue.client.exchange import Response
from retinue.core.events import Outcome
from retinue.lab.targets.foreign.schemas import document_of

Words = Mapping[str, str | bool]
"""The booleans and strings of a response by field, without the key, the value and numbers, which vary by write."""

MAX_FIELDS = 100
MAX_TEXT_CHARS = 1000

_VERDICT_FIELD = re.compile(
    r"(?i)((data|result)\.)?(status|(is_?)?success(ful)?|ok|result|outcome|acknowledged|committed"
    r"|quorum_?(met|reached|achieved|ok))"
)
_FAILURE = re.compile(r"(?i)fail|error|time[d_ -]*out|insufficient|rejected|(?<![a-z])not?(?![a-z])")
_WARNING = re.compile(rf"{_FAILURE.pattern}|partial|degraded|\bonly\b|unable|warn|missed")


def words_of(response: Response, key: str, value: str | None) -> Words:
    """Extract the booleans and strings from the response to a write, including those in its `data` and `result`."""
    document = document_of(response)
    fields = dict(list(document.items())[:MAX_FIELDS]) if isinstance(document, dict) else {"": document}
    for name in ("data", "result"):
        if isinstance(inner := fields.get(name), dict):
            fields |= {f"{name}.{field}": part for field, part in list(inner.items())[:MAX_FIELDS]}
    words: dict[str, str | bool] = {}
    for name, part in fields.items():
        if isinstance(part, bool):
            words[name] = part
        elif isinstance(part, str):
            words[name] = re.sub(r"\d+", "0", part[:MAX_TEXT_CHARS].replace(value or key, "").replace(key, ""))
    return words


def reports_failure(words: Words) -> bool:
    """Whether a response's fields state that the write failed, as `"success": false` and `"status": "error"` do."""
    verdicts = [word for name, word in words.items() if _VERDICT_FIELD.fullmatch(name)]
    if verdicts:
        return any(word is False or (isinstance(word, str) and _FAILURE.search(word)) for word in verdicts)
    return bool(words.get("error")) or bool(re.match(r"(?i)error|fail", str(words.get("", ""))))


class Receipts:
    """Learns how a healthy server responds to writes, and judges later responses by that."""

    def __init__(self) -> None:
        self._common: dict[str, str | bool] | None = None
        self._usual_warnings: set[str] = set()

    @property
    def has_examples(self) -> bool:
        """Whether a write has been acknowledged."""
        return self._common is not None

    def learn(self, words: Words) -> None:
        """Add a response with which a healthy cluster has acknowledged a write to the examples of success.

        `words` has the fields of that response.
        """
        known = words if self._common is None else self._common
        self._common = {name: word for name, word in known.items() if words.get(name) == word}
        self._usual_warnings |= _warnings(words)

    def is_usual(self, words: Words) -> bool:
        """Whether a response has all the field values that healthy responses share, and no failure or new warning."""
        same = all(words.get(name) == word for name, word in (self._common or {}).items())
        return same and not reports_failure(words) and not _warnings(words) - self._usual_warnings

    def outcome(self, response: Response, key: str, value: str | None) -> Outcome:
        """Judge by its response whether a write was committed. For a delete, `value` is `None`."""
        if 400 <= response.status < 500:
            # Some servers use these for a missed quorum, when the leader has long stored the write.
            return Outcome.UNKNOWN if response.status in (400, 408, 409, 412, 424) else Outcome.NOT_WRITTEN
        if not 200 <= response.status < 300:
            return Outcome.UNKNOWN
        words = words_of(response, key, value)
        verdicts = {name: word for name, word in words.items() if _VERDICT_FIELD.fullmatch(name)}
        warns = self._common is not None and _warnings(verdicts or words) - self._usual_warnings
        return Outcome.UNKNOWN if reports_failure(words) or warns else Outcome.COMMITTED


def _warnings(words: Words) -> set[str]:
    return {found.lower() for word in words.values() if isinstance(word, str) for found in _WARNING.findall(word)}
