"""Default options for all jobs of a runtime."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from typing import Any

from actorjobs._jobs.options.spec import check_options, envelope_fields
from actorjobs._model import tracestate
from actorjobs._model.retry import Retry
from actorjobs._model.run import Envelope
from actorjobs._model.tracestate import Relation
from actorjobs._support.clock import Duration
from actorjobs._support.validation import set_fields


@dataclass(frozen=True, slots=True, kw_only=True)
class JobDefaults:
    """Options for the jobs of a runtime that do not set them. Durations are seconds or a timedelta."""

    retry: Retry | None = None
    timeout: Duration | None = None
    expires_in: Duration | None = None
    retention: Duration | None = None
    tags: Sequence[str] = ()
    trace: Relation | None = None

    def __post_init__(self) -> None:
        set_fields(self, **check_options({field.name: getattr(self, field.name) for field in fields(self)}))

    def explicit_options(self) -> dict[str, Any]:
        """The options that are set."""
        values = {field.name: getattr(self, field.name) for field in fields(self)}
        return {name: value for name, value in values.items() if value}

    def complete(self, envelope: Envelope) -> Envelope:
        """The envelope with these defaults for what neither its job nor its dispatch set."""
        given = envelope_fields(self.explicit_options())
        missing = {name: value for name, value in given.items() if name not in envelope.model_fields_set}
        if self.trace is not None and (member := tracestate.read_member(envelope.tracestate)).relation is None:
            missing["tracestate"] = tracestate.with_member(envelope.tracestate, replace(member, relation=self.trace))
        return envelope.model_copy(update=missing) if missing else envelope
