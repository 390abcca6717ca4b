"""The OpenAPI document of the admin API, made from its endpoints."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from typing import Any, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, TypeAdapter

from actorjobs.web._request import RequestContext

Handler: TypeAlias = Callable[[RequestContext], Awaitable[Any]]


class Body(BaseModel):
    """The body of a request."""

    model_config = ConfigDict(extra="forbid")


@dataclass(frozen=True, slots=True, kw_only=True)
class Endpoint:
    """One operation of the API."""

    method: str
    path: str
    handler: Handler
    response_type: Any = None
    """The type of the answer."""
    body: type[Body] | None = None
    is_idempotent: bool = False
    """Whether the header `Idempotency-Key` makes repeating the request harmless."""
    query: Mapping[str, tuple[str, str]] | None = None
    """The type and the meaning of each parameter."""


def openapi(server: str, endpoints: Sequence[Endpoint]) -> dict[str, Any]:
    """The OpenAPI 3.1 document."""
    types: list[tuple[str, Literal["validation", "serialization"], TypeAdapter[Any]]] = []
    for one in endpoints:
        types.append((f"answer {one.handler.__name__}", "serialization", TypeAdapter(one.response_type)))
        if one.body is not None:
            types.append((f"body {one.handler.__name__}", "validation", TypeAdapter(one.body)))
    schemas, known = TypeAdapter.json_schemas(types, ref_template="#/components/schemas/{model}")
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        operation = _operation(endpoint, {name: schema for (name, _), schema in schemas.items()})
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = operation
    problem = {
        "type": "object",
        "properties": {"title": {"type": "string"}, "status": {"type": "integer"}, "detail": {"type": "string"}},
        "required": ["title", "status", "detail"],
    }
    return {
        "openapi": "3.1.0",
        "info": {"title": "actorjobs", "version": version("actorjobs")},
        "servers": [{"url": server}],
        "paths": paths,
        "security": [{"token": []}],
        "components": {
            "schemas": {**known.get("$defs", {}), "Problem": problem},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _operation(endpoint: Endpoint, schemas: Mapping[str, Any]) -> dict[str, Any]:
    names = [part[1:-1] for part in endpoint.path.split("/") if part.startswith("{")]
    parameters: list[dict[str, Any]] = [_path_parameter(name) for name in names]
    for name, (kind, about) in (endpoint.query or {}).items():
        parameters.append({"name": name, "in": "query", "description": about, "schema": {"type": kind}})
    if endpoint.is_idempotent:
        parameters.append({"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "maxLength": 255}})
    own = endpoint.handler.__name__
    answer = {"application/json": {"schema": schemas[f"answer {own}"]}}
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    told: dict[str, Any] = {
        "summary": endpoint.handler.__doc__,
        "operationId": own,
        "parameters": parameters,
        "responses": {
            "200": {"description": "Done.", "content": answer},
            "default": {"description": "Why not.", "content": problem},
        },
    }
    if endpoint.body is not None:
        told["requestBody"] = {"required": True, "content": {"application/json": {"schema": schemas[f"body {own}"]}}}
    return told


def _path_parameter(name: str) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "string"}
    if name == "verb":
        schema["enum"] = ["cancel", "retry", "reschedule", "delete"]
    return {"name": name, "in": "path", "required": True, "schema": schema}
