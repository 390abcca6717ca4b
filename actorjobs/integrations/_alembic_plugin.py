"""The Alembic plugin that keeps autogenerate from dropping or altering the actorjobs tables.

Importing Alembic loads this module through an entry point, and a failure would break every
Alembic command in the environment. It therefore imports only the standard library until
autogenerate runs. Alembic enables the plugin because its name matches `alembic.autogenerate.*`.
"""

from __future__ import annotations

from collections.abc import Iterator
from types import ModuleType
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from alembic.runtime.plugins import Plugin
    from alembic.util import PriorityDispatchResult


class _EntryPoint(ModuleType):
    """A module that is also a collection of itself.

    Alembic 1.20.1 and later expect a module, and warn about a collection. Earlier versions
    iterate over the entry point.
    """

    def __iter__(self) -> Iterator[ModuleType]:
        yield self

    def setup(self, plugin: Plugin) -> None:
        from alembic.util import DispatchPriority

        plugin.add_autogenerate_comparator(_hide_tables, "autogenerate", priority=DispatchPriority.FIRST)


entry_point = _EntryPoint(__name__)


def _hide_tables(context: Any, _operations: object) -> PriorityDispatchResult:
    """Apply a filter before those of the application, for which Alembic has no hook.

    The whole prefix is hidden, because the database may have the tables of a later release.
    A table that the application declares is compared, unless it belongs to actorjobs, as the
    stub for a foreign key does.

    Returns:
        The signal to continue with the comparison.
    """
    from alembic.util import PriorityDispatchResult

    from actorjobs._store.schema.tables import VERSION_TABLE, metadata

    application_tables = {table.name for table in context.sorted_tables} - {*metadata.tables, VERSION_TABLE}
    run_name_filters = context.run_name_filters
    run_object_filters = context.run_object_filters

    def is_hidden(name: str, type_: str) -> bool:
        return type_ == "table" and name.startswith("actorjobs_") and name not in application_tables

    def include_name(name: str, type_: str, *args: Any, **kwargs: Any) -> bool:
        return not is_hidden(name, type_) and bool(run_name_filters(name, type_, *args, **kwargs))

    def include_object(object_: object, name: str, type_: str, *args: Any, **kwargs: Any) -> bool:
        return not is_hidden(name, type_) and bool(run_object_filters(object_, name, type_, *args, **kwargs))

    context.run_name_filters = include_name
    context.run_object_filters = include_object
    return PriorityDispatchResult.CONTINUE
