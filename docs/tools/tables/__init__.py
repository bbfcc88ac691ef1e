"""The generated parts of the manual. Each module has a function `render`, which returns its part as Markdown."""
