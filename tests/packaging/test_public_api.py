"""Pin the public API, and check that users are only ever shown public import paths."""

from __future__ import annotations

import ast
import re
from pathlib import Path

import pytest

from actorjobs import JobContext

ROOT = Path(__file__).parents[2]
PACKAGE = ROOT / "actorjobs"

PUBLIC_API = {
    "actorjobs": """
        Accepted Access Actor ActorJobsError AmbiguousRuntime Attempt AttemptCanceled Batch BatchInfo BatchState Breaker
        BrokerUnavailable BulkResult CallNext Cancel CancelReason Chain Chunk Clock Concurrency ContextMissing
        ContinueAsNew Custom DispatchNext DuplicateJob DuplicateRun DurableContext DurableJob EncryptionKeyMissing
        Envelope ErrorInfo Event Explanation Exponential Fail Fixed HistoryEntry IdempotencyConflict InvalidOption Job
        JobContext JobDefaults JobOptions JobRef Keys LeaseLost LogLine MessageRecord NoRuntime NotDurable Observation
        Options Ordered Outcome PayloadInvalid Policy PolicyDenied Process ProcessDied Producer Queue Rate
        RegistrationClosed RestartActor ResultInvalid ResultTimeout Retry RetryLater Run RunCanceled RunFailed RunFilter
        RunHandle RunNotFound RunState RunStateConflict Runtime Schedule SchemaOutdated Snooze StepFailed StepRecord
        StorePermissionDenied StoreRequired StoreUnavailable StreamEntry StreamFull SystemClock TopologyMismatch Traced
        TransactionRolledBack Unique UnknownJob UnknownQueue UnknownSchedule VirtualClock acting_as chain
        current_context current_tenant inject job listener tenant
    """,
    "actorjobs.admin": """
        Audit AuditEntry Batches BrokerHandle BulkOptions BulkResult Change Criteria DataLocation ErrorGroup Errors
        Explanation Finding IncompatibleRuns Kind Level LimitUsage Limits OnProgress PendingReport PersonalData
        Privacy QueueInfo Queues Rotation Rule RunCounts RunPage Runs ScheduleInfo Schedules States StoreHandle
    """,
    "actorjobs.config": "Settings",
    "actorjobs.errors": """
        ActorJobsError AmbiguousRuntime AttemptCanceled AttemptTimedOut BrokerUnavailable Cancel UnexpectedCancellation
        ContextMissing ContinueAsNew DuplicateJob DuplicateRun EncryptionKeyMissing Fail FlowControl IdempotencyConflict
        IgnoredCancellation InvalidOption LeaseLost NoRuntime NotDurable PayloadInvalid PolicyDenied ProcessDied
        RegistrationClosed RestartActor ResultInvalid ResultTimeout RetryLater RunCanceled RunFailed RunNotFound
        RunStateConflict SchemaOutdated Snooze StepFailed StorePermissionDenied StoreRequired StoreUnavailable
        StreamFull TopologyMismatch TransactionRolledBack UnknownJob UnknownQueue UnknownSchedule ValueRejected
    """,
    "actorjobs.events": "Event emit listener record",
    "actorjobs.integrations": "",
    "actorjobs.integrations.aiohttp": "Resolve cleanup_ctx tenant_middleware trace_middleware",
    "actorjobs.integrations.alembic": "include_name",
    "actorjobs.integrations.celery": """
        CeleryBridge CeleryObserver ExtraArgs ExtraKwargs ModelFields call_errback call_task forward requeue_rejected
    """,
    "actorjobs.integrations.django": "job_options",
    "actorjobs.integrations.django.backend": "TaskBackend",
    "actorjobs.integrations.django.main": "runtime",
    "actorjobs.integrations.django.runtime": "DjangoRuntime runtime",
    "actorjobs.integrations.dramatiq": "call_actor",
    "actorjobs.integrations.fastapi": "Dependencies TenantMiddleware TraceMiddleware lifespan within_tenant",
    "actorjobs.integrations.flask": "ActorJobs",
    "actorjobs.integrations.pydantic_ai": "Durability run_sync",
    "actorjobs.integrations.sentry": "SentryObserver",
    "actorjobs.integrations.starlette": "Opened Resolve TenantMiddleware TraceMiddleware lifespan",
    "actorjobs.telemetry": "",
    "actorjobs.telemetry.logs": "AttemptFilter JsonFormatter TextFormatter",
    "actorjobs.telemetry.setup": "Telemetry configure",
    "actorjobs.testing": """
        Dispatched FakeContext FakeFields InlineDispatcher OnError RecordingDispatcher fake_context
    """,
    "actorjobs.testing.harness": "JobHarness",
    "actorjobs.types": """
        Action After AppFactory ArgsDispatchable ArgsJob Backoff BranchGroup By Callbacks ChainLink ChunkDecorator
        DispatchMiddleware Dispatchable DjangoTask Duration EnvelopeOptions ErrorTypes FailedKey Frame HasId
        Injector Isolation JobClass JobDecorator JobLogger Limit MessageState Middleware Misfire Observer OnConflict
        OnLeaseLoss Overlap PayloadJob Received Relation RunKey StepKind StepOptions StepState Supply Timer Transaction
        Upcast Via WaitSource While
    """,
    "actorjobs.web": "Authorize Dashboard Permission Role Tokens User",
    "actorjobs.web.django": "signed_in staff",
}

# Django and pytest discover these modules. Applications do not import them.
FRAMEWORK_MODULES = {
    "actorjobs.integrations.django.apps",
    "actorjobs.integrations.django.management",
    "actorjobs.integrations.django.management.commands",
    "actorjobs.integrations.django.management.commands.actorjobs",
    "actorjobs.integrations.django.models",
    "actorjobs.testing.plugin",
}

# A page for contributors, and the scripts that build documentation from the internals.
MAINTAINER_FILES = {
    "deploy/grafana/generate.py",
    "docs/dev/architecture.md",
    "docs/generate.py",
    "docs/hooks.py",
    "docs/teashop.py",
}

PRIVATE_PATH = re.compile(
    r"\bactorjobs(?:\.\w+)*\._[a-z]\w*"
    r"|\bfrom actorjobs[\w.]* import (?:\([^)]*|[\w, ]*)\b_[a-z]\w*"
)


def public_modules() -> dict[str, Path]:
    modules = {}
    for path in PACKAGE.rglob("*.py"):
        name = ".".join(path.relative_to(ROOT).with_suffix("").parts).removesuffix(".__init__")
        if "._" not in name:
            modules[name] = path
    return modules


def exported_names(path: Path) -> list[str]:
    """Read `__all__` without importing the module, which may need a configured Django."""
    for statement in ast.parse(path.read_text(encoding="utf-8")).body:
        match statement:
            case ast.Assign([ast.Name("__all__")], value) | ast.AnnAssign(ast.Name("__all__"), _, value) if value:
                return list(ast.literal_eval(value))
    pytest.fail(f"{path} does not define __all__")


def test_the_public_modules_are_pinned() -> None:
    assert public_modules().keys() == PUBLIC_API.keys() | FRAMEWORK_MODULES


@pytest.mark.parametrize("module", PUBLIC_API)
def test_the_exported_names_are_pinned(module: str) -> None:
    assert sorted(exported_names(public_modules()[module])) == sorted(PUBLIC_API[module].split())


def test_job_context_offers_only_what_handlers_may_use() -> None:
    expected = """
        actor app attempt batch cancel_reason check_canceled checkpoint checkpoint_sync chunk complete_in deadline
        dispatch dispatch_sync failures idempotency_key is_last_attempt job log max_attempts meta progress progress_sync
        queue run_id state tenant trace_id traceparent write_stream write_stream_sync
    """
    assert [name for name in dir(JobContext) if not name.startswith("_")] == expected.split()


@pytest.mark.parametrize(
    ("text", "private"),
    [
        ("from actorjobs._jobs import Job", True),
        ("::: actorjobs.web._app.Dashboard", True),
        ("from actorjobs import Job, _codec", True),
        ("from actorjobs.web import (\n    User,\n    _app,\n)", True),
        ("from actorjobs.testing import fake_context", False),
        ("actorjobs.__version__", False),
    ],
)
def test_private_paths_are_recognized(text: str, private: bool) -> None:
    assert bool(PRIVATE_PATH.search(text)) is private


def test_documentation_and_examples_use_public_paths() -> None:
    paths = [
        ROOT / "README.md",
        *(path for name in ("docs", "examples", "deploy") for path in (ROOT / name).rglob("*")),
    ]
    violations = [
        (name, match)
        for path in paths
        if path.is_file() and path.suffix not in (".png", ".pyc")
        if (name := path.relative_to(ROOT).as_posix()) not in MAINTAINER_FILES
        for match in PRIVATE_PATH.findall(path.read_text(encoding="utf-8", errors="replace"))
    ]
    assert violations == []


@pytest.mark.parametrize("generator", ["_cli/scaffold", "integrations/celery/_migration"])
def test_code_templates_use_public_paths(generator: str) -> None:
    strings = [
        node.value
        for path in (PACKAGE / generator).glob("*.py")
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8")))
        if isinstance(node, ast.Constant) and isinstance(node.value, str)
    ]
    assert any("import actorjobs" in text for text in strings)
    assert [text for text in strings if PRIVATE_PATH.search(text)] == []
