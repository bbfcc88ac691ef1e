"""The checks of `retinue doctor`, from the docstrings of the members of `Check`."""

import ast
import inspect
import re

from docs.tools.markup import table
from retinue.cli.doctor import availability, risks
from retinue.cli.doctor.checks import Check
from retinue.plumbing import status


def render() -> str:
    """One row for each check. Raises `ValueError` if a check has no docstring."""
    nodes = ast.walk(ast.parse(inspect.getsource(Check)))
    _of_class, *docstrings = (ast.literal_eval(node.value) for node in nodes if isinstance(node, ast.Expr))
    rows = [(f"`{check}`", _with_values(text)) for check, text in zip(Check, docstrings, strict=True)]
    return table(("check", "what it reports"), rows)


def _with_values(text: str) -> str:
    constants = vars(availability) | vars(risks) | vars(status)
    return re.sub(r"`([A-Z_]+)`", lambda name: f"{constants[name[1]]:,}", text)
