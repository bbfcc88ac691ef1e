"""Redaction of passwords and tokens in messages, reports and stored command lines.

Secrets are recognised by their position (in a URL, after `password=`), not by their value: replacing every occurrence
of a password such as "postgres" would garble the text and reveal the password. If the end of a secret is unclear, as in
a malformed URL, more is hidden rather than less. In a URL, our own tokens are also recognised by their form.
"""

import argparse
import os
import re
import shlex
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, NoReturn

from retinue.errors import RetinueError

MASK = "***"

tokens_from_files: set[str] = set()
"""The tokens that this process has read from files, which `redact` hides."""

_PLACEHOLDER = "USER:PASSWORD@"
"""The placeholder for credentials in our own messages."""

_SENSITIVE = r"(?:pass(?:word|wd|phrase)?|pwd|secret|token|auth|(?:api|access)[_-]?key|credentials?|sig(?:nature)?)"
_ASSIGNMENT = rf"({_SENSITIVE}\s*=\s*)"
_SCHEME = r"[a-z][a-z0-9+.-]{0,30}://"
_HOST = r"(?:\[[0-9a-f:.%]*\]|[^:]*)(?::\d*)?"

_BASE64_WORD = r"(?<![\w-])(?=[\w-]*[a-z])(?=[\w-]*[A-Z])[\w-]{43,}+"
_HEX_WORD = r"[0-9a-f]{64,}"
_TOKEN = re.compile(f"{_BASE64_WORD}|{_HEX_WORD}", re.ASCII)
"""A word with the form of one of our tokens, possibly with the text that a missing separator has joined to it."""

_MISPLACED_TOKEN = re.compile(rf"{_BASE64_WORD}(?!\.)|{_HEX_WORD}", re.ASCII)
"""Matches a word with the form of a token. A Base64 word before a dot is exempt: it may be a generated host name."""

_URL_IN_TEXT = re.compile(rf"{_SCHEME}\S*[^\s.,;:'\"`)]", re.IGNORECASE)
_ASSIGNMENT_IN_TEXT = re.compile(rf"{_ASSIGNMENT}\S*[^\s.,;:'\"`)]", re.IGNORECASE)
_ASSIGNMENT_TO_END = re.compile(rf"{_ASSIGNMENT}.+", re.IGNORECASE | re.DOTALL)
_SECRET_OPTION = re.compile(rf"--[\w-]*{_SENSITIVE}|--re(?:s|st|sta|star|start)?|-a", re.IGNORECASE)
"""Options whose whole value is hidden. That of `--restart` is a shell command, where anything may be a secret."""


def has_misplaced_token(url: str) -> bool:
    """Whether a URL seems to have a token outside its credentials, from where it would get into messages."""
    return _MISPLACED_TOKEN.search(re.sub(r"^([^/]*//)?[^/]*@", "", url)) is not None


def redact_url(url: str) -> str:
    """A URL, however malformed, without its credentials, query, fragment and tokens."""
    url = _TOKEN.sub(MASK, url)
    scheme = re.match(rf"\s*(?:jdbc:)?{_SCHEME}", url, re.IGNORECASE)
    start = scheme[0] if scheme else ""
    credentials, at, rest = url.removeprefix(start).rpartition("@")
    if re.search(r"[?#=]", credentials):
        return start + MASK  # The @ may be part of a parameter, and then so is what follows it.
    rest = _ASSIGNMENT_TO_END.sub(rf"\1{MASK}", re.sub(r"(?s)([?#]).+", rf"\1{MASK}", rest))
    return f"{start}{MASK if at else ''}{at}{rest}"


def _redact_value(value: str) -> str:
    """Redact one argument: a URL, a list of URLs, a connection string or something harmless."""
    if not re.search(r"@|:/|^[\w.-]+:\S|^[\w.-]+\?", value):
        return _ASSIGNMENT_TO_END.sub(rf"\1{MASK}", value)
    redacted = redact_url(value)
    # In USER:PASSWORD without a host, the password is in the position of the port.
    for authority in re.findall(r"(?:^(?![\w+.:-]*://)|://)([^/?#]*)", redacted):
        hosts = re.sub(r",\s*[\w+.-]+:$", "", authority).rpartition("@")[2]
        if not all(re.fullmatch(_HOST, host, re.IGNORECASE) for host in hosts.split(",")):
            return f"{redacted[: redacted.index(authority)]}{MASK}"
    return redacted


def _values(arguments: Sequence[str]) -> Iterator[tuple[str, str, str]]:
    """For each argument: its `--option=` prefix if it has one, its value, and the redacted value."""
    previous = ""
    for argument in arguments:
        option = re.match(r"(--[\w-]+)=", argument)
        prefix = option[0] if option else ""
        value = argument.removeprefix(prefix)
        secret = _SECRET_OPTION.fullmatch(option[1] if option else previous)
        yield prefix, value, MASK if secret and value else _redact_value(value)
        previous = argument


def redact_arguments(arguments: Sequence[str]) -> list[str]:
    """The arguments of a command without their secrets."""
    return [prefix + redacted for prefix, _, redacted in _values(arguments)]


def redact_command(command: str) -> str:
    """A shell command line without its secrets."""
    try:
        return shlex.join(redact_arguments(shlex.split(command)))
    except ValueError:
        return _redact_value(command)


def redact(text: str, arguments: Sequence[str] = (), secrets: Iterable[str] = ()) -> str:
    """Redact any text.

    `arguments`: a command line that the text may quote. `secrets`: values sent to the server that wrote the text, which
    may echo them. The value of `RETINUE_TOKEN` and `tokens_from_files` are always treated as such.
    """
    quoted = {value: redacted for _, value, redacted in _values(arguments) if value != redacted}
    tokens = (*tokens_from_files, os.environ.get("RETINUE_TOKEN", "").strip())
    quoted |= {secret: MASK for secret in (*secrets, *tokens) if secret}
    for value in sorted(quoted, key=len, reverse=True):
        for form in (value, repr(value)[1:-1]):
            text = quoted[value].join(re.split(rf"(?<![^\W_]){re.escape(form)}(?![^\W_])", text))
    text = _URL_IN_TEXT.sub(lambda url: url[0] if _PLACEHOLDER in url[0] else redact_url(url[0]), text)
    return _ASSIGNMENT_IN_TEXT.sub(rf"\1{MASK}", text)


@contextmanager
def redacted_errors(parsed: argparse.Namespace) -> Iterator[None]:
    """Redact any exception raised in the block, given the command's parsed arguments."""
    arguments = [
        f"--{name}={each}"
        for name, value in vars(parsed).items()
        for each in (value if isinstance(value, list) else [value])
        if isinstance(each, str | os.PathLike)
    ]

    def clean(value: object) -> object:
        return redact(value, arguments) if isinstance(value, str) else value

    try:
        yield
    except Exception as error:
        # The arguments of a UnicodeError hold the whole text that could not be converted.
        error.args = error.args[:1] if isinstance(error, UnicodeError) else error.args
        error.args = tuple(map(clean, error.args))
        if isinstance(error, RetinueError):
            error.detail = redact(error.detail, arguments)
            error.fields = {name: clean(value) for name, value in error.fields.items()}
        raise


class RedactingParser(argparse.ArgumentParser):
    """A parser that redacts its usage errors, which quote arguments. Its subparsers do so too."""

    _arguments: Sequence[str] = ()

    def parse_known_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Parse as usual, and remember the arguments."""
        self._arguments = [] if args is None else list(args)
        return super().parse_known_args(None if args is None else self._arguments, namespace)

    def parse_args(self, args: Iterable[str] | None = None, namespace: Any = None) -> Any:
        """Parse as usual. What follows an unknown option is not quoted: it may be a password for another program."""
        parsed, unknown = self.parse_known_args(args, namespace)
        if unknown:
            option = re.match(r"--[\w-]+|-\w", unknown[0])
            shown = option[0] if option else _TOKEN.sub(MASK, unknown[0])
            self.error(f"unrecognized arguments: {shown}{'' if [shown] == unknown else ' ...'}")
        return parsed

    def error(self, message: str) -> NoReturn:
        """Print the usage and the redacted message, and exit."""
        super().error(redact(message, self._arguments))
