"""MkDocs hooks that build the site from the repository's Markdown files."""

from __future__ import annotations

import re
import sys
from pathlib import Path
from typing import Any

import typer
from markdown import Extension, Markdown
from markdown.blockprocessors import build_block_parser
from markdownify import markdownify
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url
from typer.cli import get_docs_for_click

from actorjobs._cli.app import app

ROOT = Path(__file__).parents[1]
PUBLISHED = (
    *("*.md", "docs/**/*.md", "docs/images/*", "docs/*.css", "deploy/**/*", "examples/*", "benchmarks/*.*"),
    "actorjobs/web/static/icon.svg",
    "docs/reference/asyncapi.yaml",
    "examples/nodejs/*.*",
    "examples/nodejs/clients/*.js",
    "examples/billing/*.*",
    "examples/documents/*.py",
    "examples/support_agent/*.py",
    "benchmarks/results/*",
    "compose.yaml",
)
CLI_PLACEHOLDER = "<!-- commands: written when the site is built -->"
MERMAID = "docs/mermaid.min.js"
FENCE_OR_COMMENT = re.compile(r"(^```.*?^```)|^ *<!--.*?-->\n?", re.DOTALL | re.MULTILINE)
API_DIRECTIVE = re.compile(r"^::: ", re.MULTILINE)
PERMALINK = re.compile(r'<a class="headerlink".*?</a>')


class TwoSpaceIndentation(Extension):
    """Nest lists at two spaces, as CommonMark does, instead of four."""

    def extendMarkdown(self, md: Markdown) -> None:
        md.tab_length = 2
        md.parser = build_block_parser(md)


def on_config(config: MkDocsConfig) -> None:
    config.markdown_extensions.insert(0, TwoSpaceIndentation())


def on_files(files: Files, config: MkDocsConfig) -> None:
    """Mirror the repository's layout, so that relative links work in both."""
    for file in [file for file in files if file.src_dir == config.docs_dir]:
        files.remove(file)
    for path in sorted({path for pattern in PUBLISHED for path in ROOT.glob(pattern) if path.is_file()}):
        name = path.relative_to(ROOT).as_posix()
        files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
    files.append(File.generated(config, MERMAID, abs_src_path=str(Path(sys.prefix, "mermaid.min.js"))))


def on_page_markdown(markdown: str, page: Page, **_: Any) -> str:
    """Insert the CLI reference, and remove comments such as the hidden test blocks."""
    if page.is_homepage:
        page.meta["hide"] = ["navigation"]
    if not page.file.inclusion.is_in_nav():
        page.meta["search"] = {"exclude": True}
    if CLI_PLACEHOLDER in markdown:
        markdown = markdown.replace(CLI_PLACEHOLDER, render_cli_reference())
    return FENCE_OR_COMMENT.sub(r"\1", markdown)


def on_page_content(html: str, page: Page, config: MkDocsConfig, **_: Any) -> str:
    """Publish the page as Markdown for llms.txt, and load Mermaid from the site itself."""
    text = page.markdown or ""
    if API_DIRECTIVE.search(text):
        text = markdownify(PERMALINK.sub("", html), heading_style="ATX", escape_underscores=False)
    page.meta["text"] = text
    copy = Path(config.site_dir, page.file.src_uri)
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(text, encoding="utf-8")

    if 'class="mermaid"' not in html:
        return html
    return f'{html}<script src="{get_relative_url(MERMAID, page.url)}"></script>'


def render_cli_reference() -> str:
    root = typer.main.get_command(app)
    page = get_docs_for_click(obj=root, ctx=typer.Context(root, info_name="actorjobs"), name="actorjobs")
    return page.partition("\n")[2]
