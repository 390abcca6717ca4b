"""Generate the OpenAPI document of the admin API from its endpoints."""

from __future__ import annotations

import inspect
import re
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from importlib.metadata import version
from typing import Any, Literal, TypeAlias

from pydantic import BaseModel, ConfigDict, TypeAdapter

from actorjobs._support.text import one_line
from actorjobs.web._request import RequestContext

Handler: TypeAlias = Callable[[RequestContext], Awaitable[Any]]

_SECTION = re.compile(r"^([A-Z][a-z]+):\n(?= {4})", re.MULTILINE)
_ATTRIBUTE = re.compile(r"^ {4}(\w+): (.*(?:\n+ {5,}.*)*)", re.MULTILINE)
_JSON_LITERALS = {"`None`": "null", "`True`": "true", "`False`": "false"}


class Body(BaseModel):
    """The base class of request bodies, which rejects undeclared fields."""

    model_config = ConfigDict(extra="forbid")


@dataclass(frozen=True, slots=True)
class Endpoint:
    """An API operation.

    The handler's name is the operation ID, and its docstring is the description.
    """

    method: str
    path: str
    handler: Handler
    response_type: Any
    body: type[Body] | None = None
    is_idempotent: bool = False
    """Whether the endpoint accepts an `Idempotency-Key` header."""
    requires_view: bool = True
    """Whether a GET request requires the `view` permission. If not, the handler checks access."""
    query: Mapping[str, tuple[str, str]] | None = None
    """The JSON Schema type and the description of each query parameter."""


def build_document(server: str, endpoints: Sequence[Endpoint]) -> dict[str, Any]:
    """Build the OpenAPI 3.1 document."""
    types: list[tuple[str, Literal["validation", "serialization"], TypeAdapter[Any]]] = []
    for endpoint in endpoints:
        types.append((f"response {endpoint.handler.__name__}", "serialization", TypeAdapter(endpoint.response_type)))
        if endpoint.body is not None:
            types.append((f"body {endpoint.handler.__name__}", "validation", TypeAdapter(endpoint.body)))
    schemas, definitions = TypeAdapter.json_schemas(types, ref_template="#/components/schemas/{model}")
    models: dict[str, Any] = definitions.get("$defs", {})
    _convert_docstrings(list(models.values()))
    paths: dict[str, dict[str, Any]] = {}
    for endpoint in endpoints:
        operation = _build_operation(endpoint, {name: schema for (name, _), schema in schemas.items()})
        paths.setdefault(endpoint.path, {})[endpoint.method.lower()] = operation
    problem_schema = {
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
            "schemas": {**models, "Problem": problem_schema},
            "securitySchemes": {"token": {"type": "http", "scheme": "bearer"}},
        },
    }


def _convert_docstrings(models: Sequence[dict[str, Any]]) -> None:
    """Rewrite the docstrings that Pydantic copies into the schemas, in place.

    The text before the first section remains the description. Each `Attributes` entry
    moves to its property or, for an enum, into a list of the values.
    """
    members = {f"`{str(value).upper()}`": f"`{value}`" for model in models for value in model.get("enum", ())}
    spellings = members | _JSON_LITERALS

    def to_json_terms(text: str) -> str:
        return re.sub(r"`\w+`", lambda match: spellings.get(match[0], match[0]), text)

    for model in models:
        if "description" not in model:
            continue
        docstring: str = model["description"]
        summary, *parts = _SECTION.split(docstring)
        sections = dict(zip(parts[::2], parts[1::2], strict=True))
        values: list[str] = []
        for match in _ATTRIBUTE.finditer(sections.get("Attributes", "")):
            name = match[1]
            text = to_json_terms(one_line(match[2]))
            if name in model.get("properties", ()):
                model["properties"][name].setdefault("description", text)
            elif name.lower() in model.get("enum", ()):
                values.append(f"- `{name.lower()}`: {text}")
        model["description"] = "\n".join([to_json_terms(summary.strip()), "", *values]).strip()


def _build_operation(endpoint: Endpoint, schemas: Mapping[str, Any]) -> dict[str, Any]:
    names = [segment[1:-1] for segment in endpoint.path.split("/") if segment.startswith("{")]
    parameters: list[dict[str, Any]] = [_build_path_parameter(name) for name in names]
    for name, (json_type, description) in (endpoint.query or {}).items():
        parameters.append({"name": name, "in": "query", "description": description, "schema": {"type": json_type}})
    if endpoint.is_idempotent:
        parameters.append({"name": "Idempotency-Key", "in": "header", "schema": {"type": "string", "maxLength": 255}})
    operation_id = endpoint.handler.__name__
    summary, _, details = (inspect.getdoc(endpoint.handler) or "").partition("\n\n")
    success = {"application/json": {"schema": schemas[f"response {operation_id}"]}}
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/Problem"}}}
    operation: dict[str, Any] = {
        "summary": summary,
        "operationId": operation_id,
        "parameters": parameters,
        "responses": {
            "200": {"description": "The request succeeded.", "content": success},
            "default": {"description": "An error, as RFC 9457 problem details.", "content": problem},
        },
    }
    if details:
        operation["description"] = details
    if endpoint.body is not None:
        content = {"application/json": {"schema": schemas[f"body {operation_id}"]}}
        operation["requestBody"] = {"required": True, "content": content}
    return operation


def _build_path_parameter(name: str) -> dict[str, Any]:
    schema: dict[str, Any] = {"type": "string"}
    if name == "action":
        schema["enum"] = ["cancel", "retry", "reschedule", "delete"]
    return {"name": name, "in": "path", "required": True, "schema": schema}
