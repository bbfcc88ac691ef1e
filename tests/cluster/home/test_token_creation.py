"""`token create` that does not get to print its token, and is repeated."""

import json
import os
import signal
import subprocess

import pytest

from retinue import Client, tokens
from retinue.cli import main
from retinue.plumbing.processes import RETINUE
from tests.cluster.home.test_starting import advice
from tests.waiting import wait_until

CREATE = ("token", "create", "--role", "write", "--name", "app")


@pytest.mark.slow
@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGINT, signal.SIGTERM])
def test_the_advice_after_an_interruption_leads_to_a_working_token(machines, number) -> None:
    machines.create("a", "init")
    reading, writing = os.pipe()
    os.set_blocking(writing, False)
    with os.fdopen(reading, "rb"), os.fdopen(writing, "wb", buffering=0) as full:
        while full.write(bytes(4096)):
            pass
        os.set_blocking(writing, True)
        with subprocess.Popen([*RETINUE, *CREATE, "--home", machines.home("a").path], stdout=full) as command:
            try:
                wait_until(lambda: json.loads(machines.run("a", "token", "list", "--json"))["tokens"], poll_s=0.1)
                command.send_signal(number)
                if number == signal.SIGINT:
                    os.read(reading, 1 << 20)  # It flushes on its way out.
            except BaseException:
                command.kill()
                raise
    follow_the_advice(machines)


def test_the_advice_after_a_lost_response_leads_to_a_working_token(machines) -> None:
    machines.create("a", "init")
    machines.run("a", *CREATE)
    follow_the_advice(machines)


def follow_the_advice(machines) -> None:
    assert main(advice(machines.run("a", *CREATE, code=1), "retinue token revoke")[1:]) == 0
    with Client(machines.run("a", *CREATE).splitlines()[-1].removeprefix("RETINUE_URL=")) as client:
        assert client.put("k", 1).committed


@pytest.mark.slow
def test_a_token_that_does_not_fit_on_the_disk_leaves_no_file(tmp_path) -> None:
    file = tmp_path / "tokens"
    words = ["token", "create", "--role", "read", "--file", str(file)]
    done = subprocess.run(
        ["sh", "-c", 'ulimit -f 0; exec "$@"', "sh", *RETINUE, *words], capture_output=True, check=False
    )
    assert b"cannot be written" in done.stderr
    assert not file.exists()
    assert main(words) == 0
    assert len(tokens.load(file)) == 1
