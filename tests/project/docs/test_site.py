"""The documentation site. `nox -s site` itself fails on a broken link."""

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

import actorjobs
from tests.support import ROOT

if TYPE_CHECKING:
    from playwright.async_api import Browser, Page, Route

SITE_URL = "http://docs.example/"
SEARCHES = {
    "outbox": "jobs/transactions",
    "backoff": "jobs/retries",
    "timeout": "jobs/retries",
    "deduplication": "jobs/deduplication",
    "idempotency": "jobs/deduplication",
    "priority": "jobs/dispatch",
    "job status": "jobs/status",
    "on_failure": "jobs/on-failure",
    "cron": "jobs/cron",
    "periodic": "jobs/cron",
    "rate limit": "jobs/limits",
    "workflow": "jobs/workflows",
    "dependency injection": "jobs/dependency-injection",
    "app context": "jobs/dependency-injection",
    "tenant": "jobs/multi-tenancy",
    "pytest": "jobs/testing",
    "fastapi": "integrations/web",
    "flask": "integrations/flask",
    "rabbitmq": "production/rabbitmq",
    "DLQ": "production/dead-letters",
    "graceful shutdown": "production/workers",
    "connection string": "production/databases",
    "opentelemetry": "production/tracing",
    "prometheus": "production/metrics",
    "GDPR": "security/gdpr",
    "celery": "migrate/celery",
    "payload size limit": "reference/defaults",
    "at-least-once": "explanation/delivery",
}
"""Common search terms, and the page that each must find first."""

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    command = [ROOT / "scripts" / "tasks" / "site", "--site-dir", directory]
    build = subprocess.run(
        command, env=os.environ | {"ACTORJOBS_VENV": sys.prefix}, capture_output=True, text=True, check=False
    )
    if build.returncode:
        pytest.fail(build.stdout + build.stderr, pytrace=False)
    return directory


def test_llms_txt_links_to_every_listed_page(site: Path) -> None:
    links = re.findall(r"\]\((.+)\)", (site / "llms.txt").read_text(encoding="utf-8"))
    listed = re.findall(r"(?m)^ +- (?:\w+: )?(\S+\.md)$", (ROOT / "mkdocs.yml").read_text(encoding="utf-8"))
    assert "docs/jobs/define.md" in links
    assert links == listed
    assert [link for link in links if not (site / link).is_file()] == []


def test_llms_full_txt_has_the_api_reference_and_no_test_blocks(site: Path) -> None:
    text = (site / "llms-full.txt").read_text(encoding="utf-8")
    summary = (actorjobs.Retry.__doc__ or "").partition("\n")[0]
    assert summary.replace("`", "") in text.replace("`", "")
    assert "## `actorjobs worker`" in text
    assert re.findall(r"(?m)^::: .*|<!--.*", text) == []


def test_pages_render_as_in_the_repository(site: Path) -> None:
    """Python-Markdown differs from CommonMark, especially in lists."""
    pages = [page for page in [*site.glob("*.md"), *site.glob("docs/*/*.md")] if page.parent.name != "reference"]
    assert len(pages) > 50
    differing = []
    for page in pages:
        tokens = MarkdownIt().enable("table").parse(page.read_text(encoding="utf-8"))
        directory = page.parent if page.stem == "README" else page.with_suffix("")
        _, article = (directory / "index.html").read_text(encoding="utf-8").split("<article", 1)
        for tag in ("ul", "ol", "li", "table", "pre"):
            expected = sum(token.tag == tag and token.nesting == 1 for token in tokens)
            expected += sum(token.type == "fence" for token in tokens) if tag == "pre" else 0
            if len(re.findall(f"<{tag}[ >]", article.split("</article")[0])) != expected:
                differing.append(f"{page.relative_to(site)}: <{tag}>")
    assert differing == []


async def open_site(browser: Browser, site: Path, external_requests: list[str]) -> Page:
    """Return a browser page that serves the site from disk and records any other request."""

    async def serve(route: Route) -> None:
        if not route.request.url.startswith(SITE_URL):
            external_requests.append(route.request.url)
        await route.fulfill(path=site / urlsplit(route.request.url).path.lstrip("/"))

    context = await browser.new_context()
    await context.route("**", serve)
    return await context.new_page()


@pytest.fixture(scope="module")
def diagrams(site: Path) -> dict[str, int]:
    """Return the number of diagrams on each page that has any."""
    counts = {path: path.read_text(encoding="utf-8").count('class="mermaid"') for path in site.rglob("*.html")}
    return {str(path.relative_to(site)): count for path, count in counts.items() if count}


async def test_diagrams_render_offline(browser: Browser, site: Path, diagrams: dict[str, int]) -> None:
    from playwright.async_api import expect

    external_requests: list[str] = []
    page = await open_site(browser, site, external_requests)
    for path, count in diagrams.items():
        await page.goto(f"{SITE_URL}{path}")
        await expect(page.locator("div.mermaid")).to_have_count(count, timeout=120_000)
    assert "docs/reference/run-states/index.html" in diagrams
    assert external_requests == []


async def test_common_searches_find_the_right_page_first(browser: Browser, site: Path) -> None:
    from playwright.async_api import expect

    page = await open_site(browser, site, [])
    page.set_default_timeout(120_000)
    await page.goto(f"{SITE_URL}index.html")
    field = page.get_by_role("textbox", name="Search")
    results = page.locator("a.md-search-result__link")
    await field.click()
    await expect(page.get_by_text("Type to start searching")).to_be_visible(timeout=120_000)

    first_pages = {}
    for term in SEARCHES:
        # One key press per term: the theme searches on key up, and must not search for a prefix.
        await field.fill(term)
        await field.press("End")
        # Each link carries the terms to highlight, which tells these results from the previous ones.
        await expect(results.first).to_have_attribute(
            "href", re.compile(rf"[?&]h=[^#]*{re.split('[ -]', term.lower())[-1]}"), timeout=120_000
        )
        path = urlsplit(await results.first.evaluate("link => link.href")).path
        first_pages[term] = path.removeprefix("/docs/").removesuffix("/")
    assert first_pages == SEARCHES
