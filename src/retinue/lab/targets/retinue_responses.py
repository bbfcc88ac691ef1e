"""The responses of retinue's own nodes, as results of a target."""

from typing import Any

import msgspec

from retinue.client.exchange import Response
from retinue.core.events import Outcome
from retinue.errors import NOT_WRITTEN, UNKNOWN
from retinue.lab.histories.replicas import Cell
from retinue.lab.targets.contract import Acknowledgement, Written
from retinue.lab.targets.dialects import MS, error_message


class _Row(msgspec.Struct, gc=False):
    value: Any
    version: int
    type: str = ""
    count: int = 0
    digest: str = ""

    def cell(self) -> Cell:
        if self.digest:
            return Cell(f"{self.type} of {self.count}, digest {self.digest}", self.version)
        text = self.value if isinstance(self.value, str) else msgspec.json.encode(self.value).decode()
        return Cell(text, self.version)


def written_from(
    response: Response, begun_ms: float, *, deleting: bool = False, wanted_acks: int | None = None
) -> Written:
    """Parse the response to a write. `wanted_acks`: the number of acknowledgements it requested, if any."""
    body, ended_ms = response.json_object, response.ended_s * MS
    if deleting and response.status == 404:
        return Written(outcome=Outcome.COMMITTED, begun_ms=begun_ms, ended_ms=ended_ms, absent=True)
    outcome, detail = _outcome(response, wanted_acks)
    return Written(
        outcome=outcome,
        begun_ms=begun_ms,
        ended_ms=ended_ms,
        version=body.get("version") or 0,
        acked_by=tuple(Acknowledgement(ack["node"], float(ack["ms"])) for ack in body.get("acked_by") or ()),
        delays_ms=body.get("delays_ms"),
        session=body.get("session") or "",
        detail=detail,
        status=response.status,
    )


def _outcome(response: Response, wanted_acks: int | None) -> tuple[Outcome, str]:
    status, body = response.status, response.json_object
    reported = body.get("outcome")
    if status >= 500:
        return (Outcome.NOT_WRITTEN if reported == NOT_WRITTEN else Outcome.UNKNOWN), error_message(response)
    if status >= 400:
        return (Outcome.UNKNOWN if reported == UNKNOWN else Outcome.NOT_WRITTEN), error_message(response)
    if not 200 <= status < 300:
        return Outcome.UNKNOWN, error_message(response)
    if reported == "accepted" and (wanted_acks is None or body.get("acks", 0) < wanted_acks):
        return Outcome.UNKNOWN, "The write was accepted and is not committed yet."
    return Outcome.COMMITTED, ""


def cell_from(response: Response) -> Cell | None:
    """Parse the response to a read. Raises `ValueError` with a message for the user if it failed."""
    return None if response.status == 404 else _decoded(response, _Row).cell()


def cells_from(response: Response) -> dict[str, Cell]:
    """Parse the response to `GET /dump`. Raises `ValueError` with a message for the user if it failed."""
    return {key: row.cell() for key, row in _decoded(response, dict[str, _Row]).items()}


def _decoded[T](response: Response, schema: type[T]) -> T:
    try:
        return msgspec.json.decode(_body(response), type=schema)
    except msgspec.DecodeError as error:
        raise ValueError(str(error)) from None


def _body(response: Response) -> bytes:
    if not 200 <= response.status < 300:
        raise ValueError(error_message(response))
    return response.body
