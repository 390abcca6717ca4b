"""A request body must be UTF-8, with an optional byte order mark."""

from __future__ import annotations

import pytest

from tests.web.conftest import Shop

pytestmark = pytest.mark.slow


async def test_api_body(shop: Shop) -> None:
    body = '{"job": "shop:order", "payload": {"id": 1, "email": "René"}}'
    headers = {"content-type": "application/json"}
    for encoding in ("utf-16", "cp1252"):
        response = await shop.browser.post("/ops/jobs/api/v1/runs", content=body.encode(encoding), headers=headers)
        assert response.status_code == 422
        assert "Save it as UTF-8" in response.text
    response = await shop.browser.post("/ops/jobs/api/v1/runs", content=body.encode("utf-8-sig"), headers=headers)
    assert (await shop.runtime.runs.get(response.json()["id"])).payload["email"] == "René"


@pytest.mark.parametrize("body", [b"reason=Ren\xe9", b"reason=Ren%E9"])
async def test_form_in_another_encoding_is_refused(shop: Shop, body: bytes) -> None:
    run = await shop.finished_run(1)
    response = await shop.browser.post(f"/ops/jobs/runs/{run.id}/reveal", content=body)
    assert response.status_code == 422
    assert "not valid UTF-8" in response.text
