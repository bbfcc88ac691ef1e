"""The HTTP door: the canonical routes, the dialects of the lab systems, and what keeps bad clients harmless.

`routes.py` is the table of what is served: `keys.py`, `admin.py` and `compat.py` answer it, `schemas.py` says what they
take and send, and `openapi.py` describes it. `app.py` leads a request to its route, past the checks of `access.py`.
`connection.py` is uvicorn's protocol with limits.
"""

from retinue.http.server import HttpServer

__all__ = ["HttpServer"]
