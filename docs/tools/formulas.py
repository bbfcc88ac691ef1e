"""A Markdown extension that turns the formulas of the pages into MathML, which browsers show without a script."""

import html
import re

from latex2mathml.converter import convert
from markdown import Extension, Markdown
from markdown.postprocessors import Postprocessor

MARKED = re.compile(r'<(span|div) class="arithmatex">\\[(\[](.*?)\\[)\]]</\1>', re.DOTALL)


class MathML(Extension):
    """Converts the formulas that the extension pymdownx.arithmatex has marked."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        """Run after all other postprocessors, because one of them inserts the fenced formulas."""
        md.postprocessors.register(_Converter(md), "mathml", 0)


class _Converter(Postprocessor):
    def run(self, text: str) -> str:
        return MARKED.sub(_mathml, text)


def _mathml(formula: re.Match[str]) -> str:
    tag, tex = formula.groups()
    mathml = convert(html.unescape(tex), display="block" if tag == "div" else "inline")
    return f'<{tag} class="arithmatex">{mathml}</{tag}>'
