"""What mkdocs does besides its own: see mkdocs.yml."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import Any

import typer
from markdown import Extension, Markdown
from markdown.blockprocessors import build_block_parser
from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url
from typer.cli import get_docs_for_click

from actorjobs._cli.app import app

ROOT = Path(__file__).parents[1]
PARTS = (
    *("*.md", "docs/**/*.md", "docs/images/*", "docs/*.css", "deploy/**/*", "examples/*", "benchmarks/*.*"),
    "actorjobs/web/static/icon.svg",
    "compose.yaml",
)
COMMANDS = "<!-- commands: written when the site is built -->"
MERMAID = "docs/mermaid.min.js"


class Indentation(Extension):
    """Two spaces make a part of a list, as in the repository."""

    def extendMarkdown(self, md: Markdown) -> None:
        md.tab_length = 2
        md.parser = build_block_parser(md)


def on_config(config: MkDocsConfig) -> None:
    """An asterisk in the navigation stands for all pages whose paths match."""
    config.markdown_extensions.insert(0, Indentation())
    for section in config.nav:
        for title, entries in section.items() if isinstance(section, dict) else ():
            section[title] = [page for entry in entries for page in (matching(entry) if "*" in entry else [entry])]


def matching(pattern: str) -> list[str]:
    return sorted(path.relative_to(ROOT).as_posix() for path in ROOT.glob(pattern))


def on_files(files: Files, config: MkDocsConfig) -> None:
    """The site has the folders of the repository, so that links between pages work in both."""
    for file in [file for file in files if file.src_dir == config.docs_dir]:
        files.remove(file)
    for path in sorted({path for part in PARTS for path in ROOT.glob(part) if path.is_file()}):
        name = path.relative_to(ROOT).as_posix()
        files.append(File(name, str(ROOT), config.site_dir, config.use_directory_urls))
    files.append(File.generated(config, MERMAID, abs_src_path=str(Path(sys.prefix, "mermaid.min.js"))))


def on_page_markdown(markdown: str, page: Page, config: MkDocsConfig, **_: Any) -> str:
    """With the commands of the command line. The first page has no menu at its left: it would name only itself."""
    if page.is_homepage:
        page.meta["hide"] = ["navigation"]
    shown = markdown.replace(COMMANDS, commands()) if COMMANDS in markdown else markdown
    copy = Path(config.site_dir, page.file.src_uri)  # llms.txt links to it
    copy.parent.mkdir(parents=True, exist_ok=True)
    copy.write_text(shown, encoding="utf-8")
    return shown


def on_page_content(html: str, page: Page, **_: Any) -> str:
    """The theme would load Mermaid from elsewhere."""
    if 'class="mermaid"' not in html:
        return html
    return f'{html}<script src="{get_relative_url(MERMAID, page.url)}"></script>'


def commands() -> str:
    root = typer.main.get_command(app)
    page = get_docs_for_click(obj=root, ctx=typer.Context(root, info_name="actorjobs"), name="actorjobs")
    return page.partition("\n")[2]
