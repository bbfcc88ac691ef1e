"""The JSON and error responses of a node, as responses of Starlette."""

from starlette.responses import Response

from retinue.errors import RetinueError
from retinue.server.http import responses


def json_response(content: object) -> Response:
    """Build a JSON response."""
    return _converted(responses.JsonResponse(content))


def problem(error: RetinueError) -> Response:
    """Build the response for `error`."""
    return _converted(responses.problem(error))


def _converted(response: responses.Response) -> Response:
    return Response(response.body, response.status, response.headers)
