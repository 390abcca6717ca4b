"""Tests for failed forms and unknown paths."""

from __future__ import annotations

import re

import httpx
import pytest

from tests.web.conftest import MARKUP, Order, Shop, order
from tests.web.forms.support import find_form


def find_errors(page: httpx.Response, form_id: str) -> dict[str, str]:
    """Return the error that describes each invalid input of a form."""
    errors: dict[str, str] = {}
    for name, attributes in find_form(page, form_id).inputs.items():
        if attributes.get("aria-invalid") == "true":
            error_id = attributes["aria-describedby"].split()[-1]
            [errors[name]] = re.findall(rf'id="{error_id}"[^>]*>([^<]+)', page.text)
    return errors


@pytest.mark.slow
@pytest.mark.parametrize(
    ("path", "form_id", "invalid", "corrected"),
    [
        ("/runs/{id}", "do-reschedule", {"at": MARKUP}, {"at": " 5m "}),
        ("/queues", "scale-orders", {"concurrency": "2,5"}, {"concurrency": " 2 "}),
        ("/queues", "scale-orders", {"concurrency": "0"}, {"concurrency": "2"}),
        (
            "/runs/bulk?action=reschedule&scope=all&q=queue:orders",
            "confirm",
            {"at": "soon", "rate": "fast"},
            {"at": "5m", "rate": "100"},
        ),
        ("/tenants", f"tenant-{b'acme'.hex()}-set", {"rate": "-1", "per": "1m"}, {"rate": "1", "per": "60"}),
    ],
)
async def test_errors_appear_beside_their_fields(
    shop: Shop, path: str, form_id: str, invalid: dict[str, str], corrected: dict[str, str]
) -> None:
    handle = await shop.runtime.dispatch(order, Order(id=1), delay=3600, tenant="acme")
    form = find_form(await shop.browser.get("/ops/jobs" + path.format(id=handle.id)), form_id)
    page = await form.submit(shop.browser, **invalid)
    kept = find_form(page, form_id)
    assert (page.status_code, find_errors(page, form_id).keys()) == (422, invalid.keys())
    assert {name: kept.values[name] for name in invalid} == invalid
    assert page.text.count("aria-invalid") == len(invalid)
    assert MARKUP not in page.text
    assert "hx-get" not in page.text  # A live update would discard the form.
    assert (await kept.submit(shop.browser, **corrected)).status_code == 303


async def test_error_from_below_keeps_the_dialog_open(shop: Shop) -> None:
    await shop.runtime.dispatch(order, Order(id=1), delay=3600, tenant="acme")
    form_id = f"tenant-{b'acme'.hex()}-set"
    form = find_form(await shop.browser.get("/ops/jobs/tenants"), form_id)
    page = await form.submit(shop.browser, rate="5", per="0", reason="noisy")
    assert (page.status_code, find_form(page, form_id).values["reason"]) == (422, "noisy")
    assert re.search(rf'id="{form_id}"\s+class="sheet"\s+data-open', page.text)
    assert page.text.count('role="alert"') == 1


async def test_checkbox_stays_checked(shop: Shop) -> None:
    await shop.runtime.dispatch(order, Order(id=1), delay=3600)
    form = find_form(await shop.browser.get("/ops/jobs/runs/bulk?action=cancel&scope=all"), "confirm")
    page = await form.submit(shop.browser, everything="true", rate="fast")
    assert ("everything" in form.values, "everything" in find_form(page, "confirm").values) == (False, True)


@pytest.mark.slow
async def test_form_that_no_longer_applies_gets_an_error_page(shop: Shop) -> None:
    handle = await shop.runtime.dispatch(order, Order(id=1), delay=3600)
    form = find_form(await shop.browser.get(f"/ops/jobs/runs/{handle.id}"), "do-reschedule")
    await shop.runtime.runs.cancel(handle.id)
    page = await form.submit(shop.browser, at="5m")
    assert (page.status_code, "<title>Conflict" in page.text) == (409, True)


@pytest.mark.parametrize("back", ["/ops/jobs/audit", "/ops/jobs/queues", "/ops/jobs/missing", "/elsewhere"])
@pytest.mark.slow_variants
async def test_failed_form_opens_no_page_outside_the_scope(shop: Shop, back: str) -> None:
    shop.as_user("cat")
    page = await shop.post("/runs/bulk", 422, action="nonsense", back=back, _form="sign-out")
    assert "<title>Invalid request" in page.text


@pytest.mark.slow_variants
@pytest.mark.parametrize("path", ["/audit", "/jobs"])
async def test_trailing_slash_is_removed(shop: Shop, path: str) -> None:
    response = await shop.browser.get(f"/ops/jobs{path}/", follow_redirects=True)
    assert (response.status_code, response.url.path) == (200, f"/ops/jobs{path}")


@pytest.mark.slow_variants
@pytest.mark.parametrize(("path", "status"), [("/missing", 404), ("/queues/orders/scale", 405)])
async def test_unknown_path_gets_a_page(shop: Shop, path: str, status: int) -> None:
    assert "has no page at this address" in await shop.text(path, status)
