"""Errors: each survives the round trip through HTTP, and has all its attributes."""

import pickle

import pytest

from retinue import errors
from retinue.errors import NOT_WRITTEN, UNKNOWN, RetinueError, from_problem

pytestmark = pytest.mark.quick

KINDS = [kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, RetinueError)]


@pytest.mark.parametrize("kind", KINDS)
def test_an_error_round_trips_through_its_problem_body(kind: type[RetinueError]) -> None:
    problem = kind("Something is wrong: put it right.", key="k", acks=2).problem()
    decoded = from_problem(kind.status, problem)
    assert type(decoded) is kind
    assert decoded.detail == "Something is wrong: put it right."
    assert decoded.fields == {"key": "k", "acks": 2}


@pytest.mark.parametrize("kind", KINDS)
def test_every_error_is_fully_defined(kind: type[RetinueError]) -> None:
    assert 400 <= kind.status < 600
    assert kind.title
    assert kind.resp_code.isupper()
    assert kind.exit_code in (1, 2, 3, 4, 6, 7)
    assert kind.outcome in (None, NOT_WRITTEN, UNKNOWN)
    assert (kind.exit_code == errors.EXIT_UNKNOWN) == (kind.outcome == UNKNOWN)
    assert kind.__doc__


def test_a_problem_has_the_message_twice_and_the_outcome() -> None:
    problem = errors.NoQuorum("Two of three followers are gone: start them.", acks=0, required_quorum=3).problem()
    assert problem == {
        "type": "urn:retinue:no-quorum",
        "title": "No quorum",
        "status": 503,
        "detail": "Two of three followers are gone: start them.",
        "error": "Two of three followers are gone: start them.",
        "outcome": "not_written",
        "acks": 0,
        "required_quorum": 3,
    }


def test_the_retry_hint_is_not_a_field() -> None:
    assert errors.Overloaded("Wait.").retry_after_s == 1
    delayed = errors.Overloaded("Wait.", retry_after_s=7)
    assert (delayed.retry_after_s, delayed.fields) == (7, {})
    assert errors.BadRequest("No.").retry_after_s is None


def test_an_unknown_type_falls_back_to_the_status() -> None:
    error = from_problem(404, {"title": "Not Found"})
    assert (type(error), error.detail) == (errors.NotFound, "The node returned HTTP status 404.")
    assert type(from_problem(599, {"error": "no"})) is RetinueError


def test_errors_pass_between_processes() -> None:
    error = pickle.loads(pickle.dumps(errors.NotLeader("Go there.", leader="http://a:1")))
    assert (error.detail, error.fields) == ("Go there.", {"leader": "http://a:1"})
