"""Extract the code blocks of a Markdown page, including those in HTML comments."""

from __future__ import annotations

import re
from dataclasses import dataclass

from markdown_it import MarkdownIt

HIDDEN = re.compile(r"<!-- (\w+)\n(.*?)\n? *-->", re.DOTALL)
FILE_NAME = re.compile(r"(?:#|--) ([\w./-]+\.\w+)\n")


@dataclass(frozen=True)
class Block:
    """A code block."""

    language: str
    text: str
    lines_before: int
    """The number of lines on the page before the block's first line."""

    @property
    def file(self) -> str | None:
        """The file to save the block as, if its first line is a comment with a file name."""
        name = FILE_NAME.match(self.text)
        return name and name[1]


def blocks_of(page: str) -> list[Block]:
    """Return all blocks in order, including indented blocks in lists."""
    blocks = []
    for token in MarkdownIt().parse(page):
        before = token.map[0] + 1 if token.map else 0
        if token.type == "fence":
            blocks.append(Block(token.info.partition(" ")[0], token.content, before))
        elif token.type == "html_block" and (hidden := HIDDEN.match(token.content)):
            blocks.append(Block(hidden[1], hidden[2] + "\n", before))
    return blocks


def inline_code_of(page: str) -> list[str]:
    """Return the page's inline code spans."""
    inline = [child for token in MarkdownIt().enable("table").parse(page) for child in token.children or ()]
    return [child.content for child in inline if child.type == "code_inline"]
