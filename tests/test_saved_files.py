"""Token files, tickets and oversized inputs, as editors, chats and interrupted downloads leave them."""

import hashlib
import io
import os
import resource
import subprocess
import sys

import pytest

from retinue import tokens
from retinue.cli import main
from retinue.cluster.home.joining import Ticket, parse_ticket, read_ticket
from retinue.errors import SettingsError
from retinue.plumbing.ports import free_ports
from retinue.tokens import Role
from tests.server.backup.test_files import CONTENT

pytestmark = pytest.mark.main


def line(token: str) -> str:
    return f"write {hashlib.sha256(token.encode()).hexdigest()}"


@pytest.fixture
def file(tmp_path):
    (tmp_path / "tokens").touch(0o600)
    return tmp_path / "tokens"


KEPT = line("kept")
SAVED = {
    "no last newline": KEPT.encode(),
    "a last comment": f"{KEPT}\n# for the shop:".encode(),
    "umlaut": f"# Jürgen has left\n{KEPT}\n".encode(),
    "latin-1": f"# Jürgen has left\n{KEPT}\n".encode("latin-1"),
    "bom": f"{KEPT}\n".encode("utf-8-sig"),
    "utf-16": f"{KEPT}\r\n# ü".encode("utf-16"),
    "utf-16 be": f"\ufeff{KEPT}".encode("utf-16-be"),
    "spaces": f"  \n\t# note\n  {KEPT.replace(' ', chr(9))}  # the shop\r\n".encode(),
}


@pytest.mark.parametrize("way", SAVED)
def test_an_edit_revokes_a_token_and_another_can_be_added(file, way):
    file.write_text(f"{KEPT}\n{line('revoked')}\n")
    known = tokens.TokenFile(file, 0)
    file.write_bytes(SAVED[way])
    assert (known.role_of(b"kept"), known.role_of(b"revoked")) == (Role.WRITE, None)
    new = tokens.create(file, "read").encode()
    assert file.read_bytes().startswith(SAVED[way]), "a crash could damage lines that are written again"
    restarted = tokens.TokenFile(file)
    assert (restarted.role_of(b"kept"), restarted.role_of(new)) == (Role.WRITE, Role.READ)


@pytest.mark.parametrize("fault", ["a typo", "writable by others"])
def test_a_faulty_file_revokes_tokens_but_adds_none_until_it_is_corrected(file, fault, caplog):
    file.write_text(f"{KEPT}\n{line('revoked')}\n")
    known, edited = tokens.TokenFile(file, 0), f"{KEPT}\n{line('added')}\n"
    file.write_text(edited + "oops\n" * (fault == "a typo"))
    file.chmod(0o600 if fault == "a typo" else 0o646)
    assert [known.role_of(token) for token in (b"kept", b"revoked", b"added")] == [Role.WRITE, None, None]
    assert ("Line 3" if fault == "a typo" else "chmod 600") in caplog.text
    file.write_text(edited) if fault == "a typo" else file.chmod(0o600)
    assert known.role_of(b"added") is Role.WRITE


def test_no_token_is_added_to_a_file_that_would_not_accept_it(file):
    file.write_text("oops\n")
    with pytest.raises(SettingsError, match="Line 1"):
        tokens.create(file, "read")
    assert file.read_text() == "oops\n"


TICKET = f"node-1.example:8000/{'6d' * 32}.{'59' * 16}"
LINE = f"retinue join {TICKET}"
PASTED = [
    f"{TICKET}.",
    f"`{LINE}`",
    f"\u201c{LINE}\u201d",
    f"b$ sudo {LINE} --name b",
    f"retinue join <https://{TICKET}>",
    f"http://{TICKET}",
    f"retinue join --home /srv/r --name b {TICKET}",
    f"Please run this\n\n{LINE}\nand call me",
    f"the ticket is {TICKET}",
    f"run retinue join with {TICKET}",
    f"> retinue join\n> {TICKET[:9]}\n> {TICKET[9:70]}\r\n> {TICKET[70:]}",
    f"{LINE[:72]} \\\n  {LINE[72:]}",
    f"the ticket is\n{TICKET[:40]}\n{TICKET[40:]}",
]


@pytest.mark.parametrize("text", PASTED)
def test_a_pasted_ticket_is_found(text):
    wanted = Ticket("https://node-1.example:8000", "6d" * 32, "59" * 16)
    assert parse_ticket(text) == read_ticket(io.StringIO(f"\n{text}")) == wanted


@pytest.mark.parametrize("text", ["", LINE[:-1], f"{LINE}0", LINE.replace(":8000", ""), LINE.replace("8000", "99999")])
def test_an_incomplete_ticket_is_refused(text):
    with pytest.raises(SettingsError, match="not a complete ticket"):
        read_ticket(io.StringIO(text))


def test_join_takes_the_whole_line_as_its_words(tmp_path, capsys):
    words = f"retinue join 127.0.0.1:1/{'6d' * 20} {'6d' * 12}.{'59' * 16}".split()
    address = ["--address", "127.0.0.1", "--port", str(free_ports(1)[0])]
    assert main(["join", *words, "--home", str(tmp_path / "home"), *address])
    assert "127.0.0.1:1" in capsys.readouterr().err


HUGE = {
    "put --file": (["put", "k", "--url", "http://127.0.0.1:1", "--file"], b"", "limit of 64 MiB"),
    "put from a pipe": (["put", "k", "--url", "http://127.0.0.1:1", "--file", "-"], b"", "limit of 64 MiB"),
    "--config": (["serve", "--config"], b"", "limit of 16 MiB"),
    "token file": (["token", "create", "--role", "read", "--file"], b"", "limit of 16 MiB"),
    "backup": (["backup", "--check"], CONTENT.splitlines(keepends=True)[0], "zero bytes"),
    "after a backup": (["backup", "--check"], CONTENT, "zero bytes"),
}


@pytest.mark.slow(unless=["put --file", "backup"])
@pytest.mark.parametrize("case", HUGE)
def test_three_gigabytes_are_refused_with_one_of_memory(file, case):
    words, start, reason = HUGE[case]
    file.write_bytes(start)
    os.truncate(file, 3 << 30)
    with file.open("rb") as piped:
        done = subprocess.run(
            [sys.executable, "-Pm", "retinue", *words, *([] if words[-1] == "-" else [file])],
            preexec_fn=lambda: resource.setrlimit(resource.RLIMIT_AS, (1 << 30, 1 << 30)),
            stdin=piped,
            capture_output=True,
            text=True,
            check=False,
        )
    assert done.returncode
    assert reason in " ".join(done.stderr.split())


@pytest.mark.parametrize(("encoding", "warnings"), [("utf-8", 0), ("utf-8-sig", 1), ("utf-16", 1)])
def test_a_byte_order_mark_stays_in_a_peer_secret_with_one_warning(tmp_path, caplog, encoding, warnings):
    file = tmp_path / "secret"
    file.write_text("s" * 40, encoding=encoding)
    assert tokens.read_secret(file) == tokens.read_secret(file) == file.read_bytes()
    assert caplog.text.count("byte order mark") == warnings
