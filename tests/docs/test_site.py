"""The documentation as a site: `scripts/docs` fails on a link that leads nowhere."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

import pytest
from markdown_it import MarkdownIt

if TYPE_CHECKING:
    from playwright.async_api import Browser, Route

ROOT = Path(__file__).parents[2]
ADDRESS = "http://docs.example/"

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("site")
    command = [ROOT / "scripts" / "docs", "--site-dir", folder]
    done = subprocess.run(
        command, env=os.environ | {"ACTORJOBS_VENV": sys.prefix}, capture_output=True, text=True, check=False
    )
    if done.returncode:
        pytest.fail(done.stdout + done.stderr, pytrace=False)
    return folder


def test_programs_find_all_pages(site: Path) -> None:
    links = re.findall(r"\]\((.+)\)", (site / "llms.txt").read_text(encoding="utf-8"))
    assert "docs/guide.md" in links
    assert [link for link in links if not (site / link).is_file()] == []


def test_pages_look_as_in_the_repository(site: Path) -> None:
    """The site's Markdown differs from that of the rest of the world, most of all in lists."""
    differing = []
    for page in [*site.glob("*.md"), *site.glob("docs/*.md"), *site.glob("docs/how-to/*.md")]:
        tokens = MarkdownIt().enable("table").parse(page.read_text(encoding="utf-8"))
        folder = page.parent if page.stem == "README" else page.with_suffix("")
        _, article = (folder / "index.html").read_text(encoding="utf-8").split("<article", 1)
        for tag in ("ul", "ol", "li", "table", "pre"):
            expected = sum(token.tag == tag and token.nesting == 1 for token in tokens)
            expected += sum(token.type == "fence" for token in tokens) if tag == "pre" else 0
            if len(re.findall(f"<{tag}[ >]", article.split("</article")[0])) != expected:
                differing.append(f"{page.relative_to(site)}: <{tag}>")
    assert differing == []


@pytest.fixture(scope="module")
def diagrams(site: Path) -> dict[str, int]:
    """How many there are on each page that has any."""
    counts = {path: path.read_text(encoding="utf-8").count('class="mermaid"') for path in site.rglob("*.html")}
    return {str(path.relative_to(site)): count for path, count in counts.items() if count}


async def test_diagrams_are_drawn_without_the_internet(browser: Browser, site: Path, diagrams: dict[str, int]) -> None:
    from playwright.async_api import expect

    elsewhere: list[str] = []

    async def answer(route: Route) -> None:
        if not route.request.url.startswith(ADDRESS):
            elsewhere.append(route.request.url)
        await route.fulfill(path=site / urlsplit(route.request.url).path.lstrip("/"))

    page = await browser.new_page()
    await page.route("**", answer)
    for path, count in diagrams.items():
        await page.goto(f"{ADDRESS}{path}")
        await expect(page.locator("div.mermaid")).to_have_count(count)
    assert "docs/lifecycle/index.html" in diagrams
    assert elsewhere == []
