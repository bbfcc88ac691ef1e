"""A Markdown extension that marks each word of the code in a table, so that website.css can keep it on one line.

CSS alone cannot do that: it either lets a line end at a hyphen, as in `--data-dir`, or forbids a break at spaces too.
"""

from xml.etree.ElementTree import Element, SubElement

from markdown import Extension, Markdown
from markdown.treeprocessors import Treeprocessor


class WholeWords(Extension):
    """Puts each word of a table's code into a span."""

    def extendMarkdown(self, md: Markdown) -> None:  # noqa: N802
        """Run after the inline patterns, which create the code elements."""
        md.treeprocessors.register(_Marker(md), "whole_words", 1)


class _Marker(Treeprocessor):
    def run(self, root: Element) -> None:
        for code in root.findall(".//table//code"):
            words, code.text = (code.text or "").split(), None
            for word in words:
                span = SubElement(code, "span")
                span.text = word
            for span in code[:-1]:
                span.tail = " "
