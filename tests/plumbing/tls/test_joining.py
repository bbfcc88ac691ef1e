"""Joins and repairs of homes that are interrupted at exact steps. Each failure's advice is followed."""

import json
import re
from contextlib import suppress

import pytest

from retinue.cli import main
from retinue.client.blocking import call
from retinue.cluster.home import addresses, founding, joining, process
from retinue.errors import Unreachable
from retinue.plumbing.clock import wall_ms
from retinue.plumbing.files import entries
from retinue.plumbing.tls import secret_files
from tests.waiting import wait_until


def ask(machines, name, method, path, body=None):
    home = machines.home(name)
    with suppress(Unreachable):
        token = home.operator_token()
        return call(home.identity().url, method, path, body, token=token, ca=home.ca_file, timeout_s=30).json_object
    return {}


def status(machines, name):
    return ask(machines, name, "GET", "/status")


def cluster(machines, *others):
    ticket = machines.create("a", "init").split()[-1]
    for name in others:
        machines.create(name, "join", ticket)
    machines.run("a", "put", "color", "blue")


def killed_before_its_start(machines, name, ticket):
    """The home as `join` leaves it once the ticket is redeemed."""
    machines.options(name)
    identity = addresses.new_identity(name, "127.0.0.1", str(machines.ports[name]))
    joining.create_home(machines.home(name), identity, joining.parse_ticket(ticket))


def assert_whole(machines, leader, *names):
    assert machines.members(leader)[0] == list(names)
    machines.run(leader, "put", "after", "the repair")
    assert machines.run(leader, "get", "color").strip() == "blue"
    for name in names:
        home = machines.home(name)
        assert not home.identity().is_joining
        assert not [each.name for each in entries(home.path) if each.name[0] == "." or each.suffix == ".dropped"]


@pytest.mark.slow
def test_a_machine_whose_addition_needs_a_dead_member_takes_its_place(machines):
    cluster(machines, "b")
    killed_before_its_start(machines, "c", machines.invite("a"))
    addition = {"url": machines.home("c").identity().url, "label": "c"}
    process.start(machines.home("c"), background=True)
    process.running(machines.home("c")).suspend()  # a copy that takes a while
    assert ask(machines, "a", "POST", "/members", addition)["status"] == "catching_up"
    machines.kill("b")
    process.running(machines.home("c")).resume()
    refusal = next(filter(None, (ask(machines, "a", "POST", "/members", addition).get("detail") for _ in range(30))))
    advice = re.search(r"`retinue (invite --replace b)`", refusal)[1]
    ticket = machines.run("a", *advice.split()).split()[-1]
    assert "c has joined: 2 nodes" in machines.create("c", "join", ticket)
    assert_whole(machines, "a", "a", "c")
    assert "used up" in machines.refused("d", "join", ticket)


@pytest.mark.slow
def test_a_join_is_finished_after_a_rotation_and_after_its_ticket_has_expired(machines):
    cluster(machines)
    killed_before_its_start(machines, "b", machines.invite("a"))
    machines.run("a", "rotate")
    machines.run("a", "rotate", "--finish")
    issued = json.loads(machines.run("a", "invite", "--ttl", "8s", "--json"))
    killed_before_its_start(machines, "c", issued["ticket"])
    assert "b has joined: 2 nodes" in machines.create("b", "join", machines.invite("a"))
    machines.run("b", "promote")
    wait_until(lambda: wall_ms() > issued["expires_ms"])
    assert "c has joined: 3 nodes" in machines.create("c", "join", issued["ticket"])
    assert_whole(machines, "b", "a", "b", "c")


@pytest.mark.slow
def test_an_init_that_was_killed_before_its_ticket_advises_an_invitation(machines):
    machines.options("a")
    identity = addresses.new_identity("a", "127.0.0.1", str(machines.ports["a"]))
    founding.create_home(machines.home("a"), identity, founding.bootstrap, lambda _: "")
    assert main(["init", "--home", str(machines.home("a").path), *machines.options("a")]) == 0
    assert f"`retinue invite --home {machines.home('a').path}` prints a ticket" in machines.capsys.readouterr().err
    assert "b has joined" in machines.create("b", "join", machines.invite("a"))


@pytest.mark.slow
def test_a_void_ticket_advises_a_new_one(machines):
    cluster(machines)
    killed_before_its_start(machines, "b", ticket := machines.invite("a"))
    machines.run("a", "rotate")
    machines.run("a", "rotate", "--finish")
    assert "with a new ticket from `retinue invite`" in machines.create("b", "join", ticket, code=1)
    machines.create("b", "join", machines.invite("a"))
    assert_whole(machines, "a", "a", "b")


@pytest.mark.slow
def test_a_join_that_was_killed_after_its_admission_disturbs_nothing(machines):
    cluster(machines)
    killed_before_its_start(machines, "b", ticket := machines.invite("a"))
    process.start(machines.home("b"), background=True)
    addition = {"url": machines.home("b").identity().url, "label": "b"}
    wait_until(lambda: ask(machines, "a", "POST", "/members", addition).get("status") == "success")
    pid = process.running(machines.home("b")).pid
    assert "b has joined: 2 nodes" in machines.create("b", "join", ticket)
    assert process.running(machines.home("b")).pid == pid

    other = machines.create("x", "init").split()[-1]
    home = machines.home("b")
    home.identity_file.write_text(json.dumps(json.loads(home.identity_file.read_text()) | {"is_joining": True}))
    machines.kill("b")
    assert "`retinue start` finishes that" in machines.create("b", "join", other, code=2)
    assert "b has joined" in machines.run("b", "start")
    assert_whole(machines, "a", "a", "b")


@pytest.mark.slow
def test_a_lost_majority_is_replaced_by_the_advice_of_the_refusals(machines):
    cluster(machines, "b", "c")
    machines.kill("a")
    machines.kill("b")
    assert "`retinue recover`" in machines.run("c", "invite", "--replace", "a", code=4)
    machines.run("c", "promote", "--accept-loss")
    for words in ("invite",), ("token", "create", "--role", "read", "--name", "app"):
        assert "run `retinue invite --replace a`" in machines.run("c", *words, code=4)
    ticket = machines.invite("c", "--replace", "a")
    machines.kill("c")
    machines.run("c", "start")
    machines.run("c", "promote", "--accept-loss")
    assert "That counts b" in machines.create("d", "join", ticket)
    machines.create("e", "join", machines.invite("c", "--replace", "b"))
    assert_whole(machines, "c", "c", "d", "e")


@pytest.mark.slow
def test_a_join_that_cannot_be_admitted_ends_and_says_what_it_needs(machines):
    cluster(machines, "b", "c")
    machines.kill("b")
    machines.kill("c")
    ticket = machines.invite("a", "--replace", "b")
    assert "`retinue promote --accept-loss` on a" in machines.create("d", "join", ticket, code=1)
    machines.run("a", "promote", "--accept-loss")
    machines.create("d", "join", ticket)
    machines.run("a", "member", "remove", "c")
    assert_whole(machines, "a", "a", "d")


@pytest.mark.slow
def test_a_machine_that_joins_while_the_members_sign_differently_links_to_all(machines):
    cluster(machines, "b")
    machines.run("a", "rotate")
    machines.kill("a")
    file = machines.home("a").secret_file
    rotation = secret_files.read_rotation(file, file.read_bytes().strip())
    secret_files.save(file, rotation.new, rotation)  # `--finish` was killed after the leader's step.
    machines.run("a", "start")
    machines.run("a", "promote")
    machines.create("c", "join", machines.invite("a"))
    assert [status(machines, name)["rotation"] for name in "abc"] == ["signing", "trusting", "signing"]
    machines.kill("a")
    wait_until(lambda: any(status(machines, name).get("writable") for name in "bc"), timeout_s=60)
    machines.run("a", "start")
    wait_until(lambda: status(machines, "a").get("caught_up"))
    assert "former" not in machines.run("c", "rotate", "--finish")
    assert [status(machines, name)["rotation"] for name in "abc"] == [None] * 3
    assert_whole(machines, "c", "a", "b", "c")


@pytest.mark.slow
def test_a_rotation_succeeds_right_after_the_start_that_its_refusal_advises(machines):
    cluster(machines, "b", "c")
    for stage in ((), ("--finish",)):
        machines.kill("c")
        assert "start, replace or remove it" in machines.run("a", "rotate", *stage, code=1)
        machines.run("c", "start")
        machines.run("a", "rotate", *stage)
    assert [status(machines, name)["rotation"] for name in "abc"] == [None] * 3
    assert_whole(machines, "a", "a", "b", "c")


@pytest.mark.slow
def test_a_machine_that_got_the_new_secret_and_never_joined_is_not_forgotten(machines):
    cluster(machines)
    machines.run("a", "rotate")
    killed_before_its_start(machines, "b", machines.invite("a"))
    assert "b got the new secret too" in machines.run("a", "rotate", "--finish", code=1)
    machines.run("a", "rotate")
    machines.run("a", "rotate", "--finish")
    old, final = (machines.home(name).secret_file.read_bytes().strip() for name in "ba")
    assert final not in (old, secret_files.read_rotation(machines.home("b").secret_file, old).new)
