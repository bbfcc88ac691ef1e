"""Stands for your application in the recipes."""


def work(name: str) -> str:
    """The job. It may run twice, so it must be idempotent."""
    return f"Hello, {name}"
