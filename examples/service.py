"""A web service that keeps all its state in retinue: flags, sessions, a rate limit, counters and transfers.

./run.sh start
.venv/bin/pip install flask
.venv/bin/flask --app examples/service.py run    # start as many as you like, each with its own --port

curl -X POST -c cookies localhost:5000/login/alan
curl -X POST -c cookies localhost:5000/login/ada
curl -X POST -b cookies localhost:5000/pages/home/visits
curl -X POST -b cookies localhost:5000/pages/home/ratings/5
curl -X POST -b cookies -H 'Idempotency-Key: rent-may' localhost:5000/transfers/alan/30    # a repeat moves nothing
curl -b cookies 'localhost:5000/balances?user=ada&user=alan'
./run.sh retinue put flags/maintenance true --json-value --ttl 30    # refuses transfers for 30 s

No call has a loop for failovers: the client repeats it, and the cluster applies it once. A longer outage gives the
status 503. The caller then sends a transfer again with the same id, to any process, until it gets 204 or 409.
"""

import os
import secrets
from contextlib import suppress
from dataclasses import asdict, dataclass
from datetime import UTC, datetime, timedelta

from flask import Flask, Response, abort, jsonify, request
from werkzeug.exceptions import HTTPException

from retinue import Client
from retinue.errors import BadRequest, ConditionFailed, InvalidValue, RetinueError

NODES = os.environ.get("RETINUE_URL", "127.0.0.1:8000,127.0.0.1:8001,127.0.0.1:8002")
FIRST_BALANCE = 100
PAYMENT_TTL = timedelta(days=30)
"""How long a payment's id is remembered. A later repeat moves the money again."""


@dataclass
class Session:
    """Who has logged in, and when."""

    user: str
    began: datetime


@dataclass
class Rating:
    """The votes for a page, and the sum of their stars."""

    votes: int = 0
    stars: int = 0


class Refused(Exception):
    """A transfer is not possible."""


class Service:
    """What the service does. It has no state of its own, so threads and processes need no locks."""

    def __init__(self, client: Client, requests_per_minute: int = 60) -> None:
        self._client = client
        self._requests_per_minute = requests_per_minute

    def is_on(self, flag: str) -> bool:
        """Whether the flag is `true`. To read flags without a request, see feature_flags.py."""
        item = self._client.get(f"flags/{flag}", type=bool)
        return item is not None and item.value

    def log_in(self, user: str) -> str:
        """Open an account for a new user, and return the id of a new session. A real service checks a password."""
        with suppress(ConditionFailed):
            self._client.put(f"accounts/{user}", FIRST_BALANCE, if_absent=True)
        session_id = secrets.token_urlsafe()
        self._client.put(f"sessions/{session_id}", Session(user, datetime.now(UTC)), ttl=timedelta(hours=1))
        return session_id

    def session(self, session_id: str) -> Session | None:
        """The session with this id, unless it has ended."""
        item = self._client.get(f"sessions/{session_id}", type=Session)
        return item.value if item else None

    def log_out(self, session_id: str) -> None:
        """End a session, which may have expired already."""
        self._client.delete(f"sessions/{session_id}", missing_ok=True)

    def admit(self, user: str) -> bool:
        """Count a request, and return whether it is within the limit. The user's first request begins the minute."""
        return self._client.incr(f"requests/{user}", ttl=60) <= self._requests_per_minute

    def visit(self, page: str) -> int:
        """Count a visit, and return its number."""
        return self._client.incr(f"visits/{page}")

    def rate(self, page: str, stars: int) -> Rating:
        """Add a vote to the rating of a page."""

        def with_vote(rating: Rating | None) -> Rating:
            rating = rating or Rating()
            return Rating(rating.votes + 1, rating.stars + stars)

        return self._client.update(f"ratings/{page}", with_vote, type=Rating)

    def balances(self, users: list[str]) -> dict[str, int]:
        """The balances of those users who have an account. They show each transfer in both accounts or in neither."""
        accounts = self._client.get_many([f"accounts/{user}" for user in users], type=int)
        return {user: account.value for user, account in zip(users, accounts, strict=True) if account}

    def transfer(self, payment_id: str, payer: str, payee: str, amount: int) -> None:
        """Move money between two accounts, unless the payer has made this payment already. Raises `Refused`."""
        if payer == payee or amount < 1:
            raise Refused("A transfer needs another user and an amount of at least 1.")
        record, payment = f"payments/{payer}/{payment_id}", {"payee": payee, "amount": amount}
        while True:
            paid, source, target = self._client.get_many([record, f"accounts/{payer}", f"accounts/{payee}"])
            if paid and paid.value == payment:
                return
            if paid:
                raise Refused(f"The id {payment_id!r} belongs to another payment: give each payment its own id.")
            if source is None or target is None:
                raise Refused("Both users need an account.")
            try:  # A shell or a Redis client stores text. Without `str`, a fraction would be cut off in silence.
                balance, payee_balance = int(str(source.value)), int(str(target.value))
            except ValueError:
                raise Refused("A balance is not an integer: correct it first.") from None
            if balance < amount:
                raise Refused(f"The balance is only {balance}.")
            with suppress(ConditionFailed):  # Another transfer came first, perhaps this very payment: read again.
                self._client.batch(
                    {record: payment, source.key: balance - amount, target.key: payee_balance + amount},
                    if_versions={record: 0, source.key: source.version, target.key: target.version},
                    ttl={record: PAYMENT_TTL},
                )
                return


def create_app(service: Service | None = None) -> Flask:
    """The routes of the service."""
    service = service or Service(Client(NODES))
    app = Flask(__name__)

    def admitted_user() -> str:
        session = service.session(request.cookies.get("session", ""))
        if session is None:
            abort(401, "Log in first.")
        if not service.admit(session.user):
            abort(429, "Too many requests: wait a minute.")
        return session.user

    @app.post("/login/<user>")
    def log_in(user: str) -> Response:
        response = jsonify(user=user)
        response.set_cookie("session", service.log_in(user), httponly=True, samesite="Strict")
        return response

    @app.post("/logout")
    def log_out() -> Response:
        service.log_out(request.cookies.get("session", ""))
        return Response(status=204)

    @app.post("/pages/<page>/visits")
    def visit(page: str) -> Response:
        admitted_user()
        return jsonify(visits=service.visit(page))

    @app.post("/pages/<page>/ratings/<int(min=1, max=5):stars>")
    def rate(page: str, stars: int) -> Response:
        admitted_user()
        return jsonify(asdict(service.rate(page, stars)))

    @app.get("/balances")
    def balances() -> Response:
        admitted_user()
        return jsonify(service.balances(request.args.getlist("user")))

    @app.post("/transfers/<payee>/<int:amount>")
    def transfer(payee: str, amount: int) -> Response:
        payer = admitted_user()
        if not (payment_id := request.headers.get("Idempotency-Key")):
            abort(400, "A transfer needs an id: send it in the header Idempotency-Key, and keep it for each repeat.")
        if service.is_on("maintenance"):
            abort(503, "Transfers are closed for maintenance.")
        try:
            service.transfer(payment_id, payer, payee, amount)
        except Refused as refusal:
            abort(409, str(refusal))
        return Response(status=204)

    @app.errorhandler(HTTPException)
    def report_refusal(error: HTTPException) -> tuple[Response, int]:
        return jsonify(error=error.description), error.code or 500

    @app.errorhandler(BadRequest)
    @app.errorhandler(InvalidValue)
    def report_bad_input(error: RetinueError) -> tuple[Response, int]:
        return jsonify(error=error.detail), 400  # For example, a name is too long for a key.

    @app.errorhandler(RetinueError)
    def report_failure(error: RetinueError) -> tuple[Response, int]:
        app.logger.error("The store has failed: %s", error)
        # `error.outcome` describes only one call, and says nothing about an earlier request for the same payment.
        return jsonify(error="The store has failed, and the request may have taken effect."), 503

    return app
