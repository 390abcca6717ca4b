"""The read-only containers of `ctx.meta`.

They subclass `dict` and `list`, so that JSON serializers accept them. Their copies,
pickles, and Pydantic schemas are those of the plain types. A schema is needed because an
undeclared step result or message is encoded according to its class.
"""

from __future__ import annotations

from typing import Any, NoReturn, cast

from pydantic import GetCoreSchemaHandler


def _refuse_write(*_args: object, **_kwargs: object) -> NoReturn:
    raise TypeError(
        "ctx.meta is read-only. Report progress with ctx.progress(), or save state with ctx.checkpoint(). "
        "For a writable copy, use copy.deepcopy(ctx.meta)."
    )


class ReadOnlyDict(dict[str, Any]):
    """A JSON object that refuses writes."""

    __setitem__ = __delitem__ = __ior__ = _refuse_write
    clear = pop = popitem = setdefault = update = _refuse_write

    def __reduce__(self) -> tuple[Any, ...]:
        return dict, (dict(self),)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: GetCoreSchemaHandler) -> Any:
        return handler.generate_schema(dict)


class ReadOnlyList(list[Any]):
    """A JSON array that refuses writes."""

    __setitem__ = __delitem__ = __iadd__ = __imul__ = _refuse_write
    append = clear = extend = insert = pop = remove = reverse = sort = _refuse_write

    def __reduce__(self) -> tuple[Any, ...]:
        return list, (list(self),)

    @classmethod
    def __get_pydantic_core_schema__(cls, _source: object, handler: GetCoreSchemaHandler) -> Any:
        return handler.generate_schema(list)


def freeze(value: Any) -> Any:
    """Return a copy of a JSON value that refuses writes at any depth."""
    if isinstance(value, dict):
        return ReadOnlyDict({key: freeze(item) for key, item in cast("dict[str, Any]", value).items()})
    if isinstance(value, list):
        return ReadOnlyList(map(freeze, cast("list[object]", value)))
    return value
