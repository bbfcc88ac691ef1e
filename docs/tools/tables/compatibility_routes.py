"""The compatibility routes of the HTTP API, from the route table."""

from docs.tools.tables.routes import route_table
from retinue.server.http.routes import ROUTES


def render() -> str:
    """The table of these routes."""
    return route_table(route for route in ROUTES if route.is_for_compatibility)
