"""The page that shows a run without redaction."""

from __future__ import annotations

import asyncio
from typing import Any

from starlette.responses import Response

from actorjobs._codec.redaction import OTHER_JSON_FIELDS, Redactor
from actorjobs._model.run import Run
from actorjobs._model.streams import join_text, without_retracted
from actorjobs.web._http import form_value
from actorjobs.web._request import RequestContext


async def reveal_secrets(ctx: RequestContext) -> Response:
    """Render everything that is stored for a run, without redaction."""
    run = await ctx.redactor.reveal(ctx.request.path_params["id"], form_value(await ctx.form(), "reason"))
    contents, texts = await _load_contents(ctx, run)
    return await ctx.render.page("secrets.html", run=run, contents=contents, texts=texts)


async def offers_reveal(ctx: RequestContext, run: Run, redactor: Redactor) -> bool:
    """Return `True` if the user may reveal secrets, and the run's page redacts something."""
    if "secrets" not in ctx.user.permissions:
        return False
    if redactor.secrets:
        return True
    contents, texts = await _load_contents(ctx, run)
    values = [*contents.values(), *texts.values()]
    shown: object = await asyncio.to_thread(redactor.content, values)
    return shown != values


async def _load_contents(ctx: RequestContext, run: Run) -> tuple[dict[str, Any], dict[str, str]]:
    """Return the JSON values and the texts of a run that are not empty, by name."""
    runs = ctx.runtime.runs
    steps, messages, lines, stream = await asyncio.gather(
        runs.steps(run.id), runs.messages(run.id), runs.logs(run.id), ctx.data.stream(run)
    )
    contents = {name: getattr(run, name) for name in ("payload", "result", *OTHER_JSON_FIELDS, "idempotency_key")}
    contents["tags"] = list(run.tags)
    contents["limit_keys"] = list(run.limits)
    contents["steps"] = [_omit_empty(name=step.name, result=step.result, checkpoint=step.checkpoint) for step in steps]
    contents["messages"] = [
        _omit_empty(name=message.name, key=message.key, value=message.value, reason=message.reason)
        for message in messages
    ]
    by_step = join_text(without_retracted(stream))
    contents["stream"] = [_omit_empty(step=step, values=values) for step, values in by_step.items()]
    errors = [(f"Attempt {error.attempt}", error) for error in run.errors]
    errors += [(f"Step {step.name}", step.error) for step in steps if step.error]
    texts = _omit_empty(
        reason=run.reason,
        errors="\n".join(f"{label}\n{error.name}: {error.message}\n{error.stack}" for label, error in errors),
        logs="\n".join(f"{line.level} {line.message}" for line in lines),
    )
    return _omit_empty(**contents), texts


def _omit_empty(**values: Any) -> dict[str, Any]:
    return {name: value for name, value in values.items() if value not in (None, "", {}, [])}
