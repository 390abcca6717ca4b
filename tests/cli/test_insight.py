"""`runs explain`, `check`, `runs tail`, changes of many runs, and `doctor`."""

from __future__ import annotations

import io
import json
import signal
import textwrap
import time

import pytest

from tests.cli.conftest import Here, Shell
from tests.cli.test_cli import start_performing, wait_for

MAIL = '{"email": "ada"}'


def dispatched(here: Here, *options: str, payload: str = MAIL) -> str:
    return str(here.json("dispatch", "mail:welcome", payload, *options)["id"])


# --- explain ---------------------------------------------------------------------------------------------------------


def test_a_message_is_sent_once(here: Here) -> None:
    run_id = dispatched(here)
    for _ in range(2):
        assert here("runs", "send", run_id, "approval", '{"by": "ada"}', "--key", "one")[0] == 0
    assert here("runs", "send", run_id, "a/b")[0] == 2
    assert here("runs", "send", "nonsense", "approval")[0] == 1


def test_explain(here: Here) -> None:
    run_id = dispatched(here)
    status, output, _ = here("runs", "explain", run_id)
    assert status == 0
    assert "no worker" in output
    assert "No living worker serves queue emails; 0 workers live in all." in output
    here("queues", "pause", "emails", "--reason", "[red]down")
    found = here.json("runs", "explain", run_id)
    assert (found["status"], found["run"]["id"]) == ("paused", run_id)
    assert found["reasons"][0] == "Queue emails is paused: [red]down."
    here("runs", "cancel", run_id)
    assert here.json("runs", "explain", run_id)["status"] == "canceled"
    assert here("runs", "explain", "nonsense")[0] == 1


# --- check -----------------------------------------------------------------------------------------------------------

OTHER = """
    from pydantic import BaseModel
    import actorjobs as aj

    class Mail(BaseModel):
        email: int
        secret: str = ""

    @aj.job("mail:welcome", queue="emails")
    async def welcome(mail: Mail) -> None: ...

    runtime = aj.Runtime(jobs=[welcome])
"""


def test_check_against_pending(shell: Shell, here: Here) -> None:
    (shell.folder / "other.py").write_text(textwrap.dedent(OTHER), encoding="utf-8")
    ids = [dispatched(here, payload='{"email": "canary-value"}') for _ in range(5)]
    assert here("dispatch", "test:sleep", '{"seconds": 1}')[0] == 0
    assert here("check")[0] == 0
    assert here.json("check", "--against-pending") == {
        "jobs": ["mail:welcome", "test:sleep"],
        "queues": ["emails", "slow"],
        "startup_errors": {},
        "checked": 6,
        "incompatible": [],
    }
    assert here("check", "other:runtime")[0] == 0
    found = here.json("check", "other:runtime", "--against-pending", status=1)
    assert [(m["job"], m["version"], m["runs"]) for m in found["incompatible"]] == [
        ("mail:welcome", 1, 5),
        ("test:sleep", 1, 1),
    ]
    invalid, unknown = found["incompatible"]
    assert "email" in invalid["reason"]
    assert invalid["examples"] == ids[:3]
    assert unknown["reason"] == "unknown job"
    status, output, errors = here("check", "other:runtime", "--against-pending")
    assert (status, "6 runs wait or run; this code can perform 0 of them" in output) == (1, True)
    assert "canary-value" not in output + errors + json.dumps(found)


def test_check_says_what_is_wrong(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    assert here("check", "nomodule:app")[0] == 2
    monkeypatch.setenv("ACTORJOBS_STORE_URL", "sqlite:////no/such/folder/x.db")
    status, _, errors = here("check")
    assert (status, "does not exist" in errors) == (2, True)


UNSERVED = """
    import actorjobs as aj

    @aj.job("good")
    async def good() -> str:
        return "done"

    def _build() -> None: ...

    build = aj.job("build", isolation="process")(_build)  # a child process looks for _build
    runtime = aj.Runtime(jobs=[good, build], schedules=[
        aj.Schedule("elsewhere", job=good.options(queue="elsewhere"), every=60),
        aj.Schedule("fine", job=good, every=60),
    ])
"""


@pytest.mark.long
def test_what_cannot_be_served(shell: Shell, here: Here) -> None:
    (shell.folder / "other.py").write_text(textwrap.dedent(UNSERVED), encoding="utf-8")
    assert here.json("check", "other:runtime", status=1)["startup_errors"].keys() == {"job build", "schedule elsewhere"}
    assert "error: job build will not be served: a child process has to import it" in here("check", "other:runtime")[2]
    held = here.json("dispatch", "build", "{}", "--app", "other:runtime")["id"]
    run_id = here.json("dispatch", "good", "{}", "--app", "other:runtime")["id"]
    assert "job build is not served" in str(here.json("doctor", "--app", "other:runtime", status=1))  # without a worker
    shell.start("worker", "other:runtime")
    wait_for(lambda: here.json("runs", "show", run_id)["run"]["state"] == "succeeded")
    assert "a child process has to import it" in here("runs", "explain", held)[1]
    told = [one["message"] for one in findings(here, status=1)["workers"] if one["level"] == "error"]
    assert [one.partition(" is not served")[0] for one in told] == ["job build", "schedule elsewhere"]
    assert [one["name"] for one in here.json("schedules", "list")] == ["fine"]


# --- tail ------------------------------------------------------------------------------------------------------------


def test_tail_shows_what_happens_elsewhere(shell: Shell, here: Here) -> None:
    dispatched(here)
    tail = shell.start("runs", "tail", "--json", "--limit", "3", "--since", "1h")
    run_id = dispatched(here)
    here("runs", "cancel", run_id, "--reason", "enough")
    output, _ = tail.communicate(timeout=300)
    assert tail.returncode == 0, output
    steps = [json.loads(line) for line in output.splitlines()]
    assert [step["entry"]["event"] for step in steps] == ["accepted", "accepted", "canceled"]
    assert [step["run_id"] for step in steps[1:]] == [run_id, run_id]
    assert steps[2]["entry"]["detail"] == {"reason": "enough", "by": "command line"}
    filtered = here("runs", "tail", "--since", "1h", "--limit", "1", "--state", "canceled", "--queue", "emails")[1]
    assert run_id in filtered
    assert "canceled -> canceled" in filtered


@pytest.mark.long
def test_tail_ends_with_its_reader(shell: Shell, here: Here) -> None:
    dispatched(here)
    piped = shell.start("runs", "tail", "--since", "1h")
    assert piped.stdout is not None
    piped.stdout.readline()
    piped.stdout.close()
    dispatched(here)
    assert piped.wait(timeout=60) == 141


@pytest.mark.parametrize("gap", [None, 0.0, 0.01])
@pytest.mark.parametrize("at", [0.0, 0.05])
@pytest.mark.long
def test_tail_ends_at_once_however_often_it_is_interrupted(
    shell: Shell, here: Here, gap: float | None, at: float
) -> None:
    dispatched(here)
    tail = shell.start("runs", "tail", "--since", "1h")
    assert tail.stdout is not None
    assert "accepted" in tail.stdout.readline()
    time.sleep(at)
    tail.send_signal(signal.SIGINT)
    if gap is not None:
        time.sleep(gap)
        tail.send_signal(signal.SIGINT)
    try:
        output, _ = tail.communicate(timeout=300)
    finally:
        tail.kill()
    assert (tail.returncode, output) == (0, "")


# --- bulk ------------------------------------------------------------------------------------------------------------


def test_filters_in_place_of_an_id(here: Here) -> None:
    ids = [dispatched(here) for _ in range(3)]
    other = dispatched(here, "--tenant", "acme")
    assert here.json("runs", "cancel", "--job", "mail:welcome", "--dry-run") == {
        "matched": 4,
        "done": 0,
        "skipped": 0,
        "failed": [],
    }
    assert here.json("runs", "cancel", "--tenant", "acme", "--yes", "--rate", "100")["done"] == 1
    status, output, _ = here("runs", "cancel", "--queue", "emails", "--since", "1h", "--yes", "--reason", "wrong")
    assert (status, "cancel: 3 of 3 runs done, 0 skipped, 0 failed" in output) == (0, True)
    assert here.json("runs", "show", ids[0])["run"]["reason"] == "wrong"
    assert here.json("runs", "retry", "--state", "canceled", "--until", "2099-01-01T00:00Z", "-y")["done"] == 4
    assert here.json("runs", "cancel", "--search", other, "-y")["done"] == 1
    assert here.json("runs", "replay", "--state", "canceled", "-y", "--delay", "60")["done"] == 1
    counts = here.json("runs", "count")
    assert (counts["queued"], counts["canceled"], counts["scheduled"]) == (3, 1, 1)
    status, output, _ = here("runs", "retry", "--job", "nobody", "--dry-run")
    assert (status, "0 runs match" in output) == (0, True)


def test_a_run_is_named_by_its_last_characters(here: Here) -> None:
    run_id = dispatched(here)
    end = run_id[-12:]
    assert here.json("runs", "show", end)["run"]["id"] == run_id
    assert here.json("runs", "explain", end)["run"]["id"] == run_id
    assert here("runs", "send", end, "approval")[1] == f"sent to run {run_id}\n"
    assert here.json("runs", "cancel", end)["id"] == run_id
    assert here.json("runs", "retry", end)["id"] == run_id
    assert here.json("runs", "replay", end)["replay_of"] == run_id
    assert here.json("runs", "reschedule", end, "--now")["id"] == run_id
    assert here.json("runs", "delete", end) == {"deleted": run_id}
    assert here("runs", "show", end)[0] == 1


def test_runs_of_one_customer_start_at_once(here: Here) -> None:
    ada, _ = dispatched(here, "--delay", "3600"), dispatched(here, "--delay", "3600", payload='{"email": "bob"}')
    chosen = ("runs", "reschedule", "--state", "scheduled", "--field", "email=ada")
    assert here.json(*chosen, "--now", "--dry-run")["matched"] == 1
    assert here.json(*chosen, "--now", "--yes", "--rate", "100/s")["done"] == 1
    assert here.json("runs", "explain", ada)["status"] == "no worker"
    assert here.json("runs", "reschedule", "--field", "email=ada", "--now", "--yes")["matched"] == 0  # no next attempt
    for when in ((), ("--now", "--at", "5m")):
        assert "say when: --now, or --at 5m" in here("runs", "reschedule", ada, *when)[2]


def test_all_runs_or_only_some(here: Here) -> None:
    ids = [dispatched(here) for _ in range(4)]
    assert here.json("runs", "cancel", "--all", "--dry-run", "--limit", "3")["matched"] == 3
    assert here.json("runs", "cancel", "--job", "mail:welcome", "--limit", "1", "--yes")["done"] == 1
    assert here.json("runs", "show", ids[0])["run"]["state"] == "canceled"
    assert here.json("runs", "cancel", "--all", "--yes")["done"] == 3
    assert here.json("runs", "replay", "--all", "--state", "canceled", "--limit", "2", "--yes")["done"] == 2
    assert here.json("runs", "retry", "--all", "--yes")["done"] == 2, "those that were not replayed"
    assert here.json("runs", "count")["queued"] == 4


def test_all_runs_are_asked_about_too(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    for _ in range(3):
        dispatched(here)
    monkeypatch.setattr("sys.stdin", Keyboard("n\n"))
    assert "cancel 3 runs? [y/N]" in here("runs", "cancel", "--all")[2]
    monkeypatch.setattr("sys.stdin", Keyboard("y\n"))
    assert "cancel 2 runs? [y/N]" in here("runs", "cancel", "--all", "--limit", "2")[2]
    assert here.json("runs", "count")["queued"] == 1


def test_a_terminal_is_asked(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    dispatched(here)
    for answer, left in (("n", 1), ("y", 0)):
        keyboard = Keyboard(answer + "\n")
        monkeypatch.setattr("sys.stdin", keyboard)
        status, _, errors = here("runs", "cancel", "--queue", "emails")
        assert (status, "cancel 1 runs? [y/N]" in errors) == (0, True)
        assert here.json("runs", "count")["queued"] == left


class Keyboard(io.StringIO):
    def isatty(self) -> bool:
        return True


@pytest.mark.parametrize("verb", ["cancel", "replay", "retry"])
@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ((), "give either the id of one run, or a filter"),
        (("some-id", "--job", "x"), "give either"),
        (("some-id", "--dry-run"), "need a filter"),
        (("some-id", "--limit", "2"), "need a filter"),
        (("some-id", "--rate", "2"), "need a filter"),
        (("some-id", "--all", "--yes"), "give either"),
        (("--limit", "2", "--yes"), "give either"),
        (("--job", "x", "--yes", "--limit", "0"), "--limit"),
        (("--all",), "no terminal"),
        (("--job", "", "--state", "canceled", "--yes"), "--job is empty"),
        (("--search", " ", "--yes"), "--search is empty"),
        (("--job", "x"), "no terminal"),
        (("--job", "x", "--yes", "--rate", "0"), "rate"),
        (("--job", "x", "--yes", "--rate", "many"), "rate"),
        (("--state", "done", "--yes"), "a state is one of"),
        (("--since", "lately", "--yes"), "--since takes"),
    ],
)
def test_what_cannot_be_meant(here: Here, verb: str, arguments: tuple[str, ...], says: str) -> None:
    status, output, errors = here("runs", verb, *arguments)
    assert status == 2, errors
    assert says in " ".join(errors.replace("│", " ").split())
    assert "Traceback" not in output + errors


def test_states_that_cannot_be_are_refused(here: Here) -> None:
    for arguments in (
        ("cancel", "--state", "succeeded"),
        ("retry", "--state", "succeeded"),
        ("replay", "--state", "queued"),
    ):
        status, _, errors = here("runs", *arguments, "--yes")
        assert (status, "this cannot be done to" in errors) == (2, True)
    status, _, errors = here("runs", "replay", "--job", "x", "--yes", "--payload", "{}")
    assert (status, "--payload is for one run" in errors) == (2, True)


# --- doctor ----------------------------------------------------------------------------------------------------------


def findings(here: Here, *options: str, status: int = 0) -> dict[str, list[dict[str, str]]]:
    found: dict[str, list[dict[str, str]]] = {}
    for finding in here.json("doctor", *options, status=status)["findings"]:
        found.setdefault(finding["check"], []).append(finding)
    return found


def test_a_healthy_store(here: Here) -> None:
    assert here("db", "upgrade")[0] == 0
    found = findings(here)
    assert {finding["level"] for check in found.values() for finding in check} == {"ok", "warning"}
    assert (found["workers"][0]["level"], found["lost runs"][0]["level"]) == ("warning", "ok")
    assert "journal wal, durable, writable" in found["file"][0]["message"]
    status, output, _ = here("doctor")
    assert (status, "start one: actorjobs worker APP" in output) == (0, True)


def test_a_queue_that_nobody_serves(here: Here) -> None:
    dispatched(here)
    [queue] = findings(here, status=1)["queue emails"]
    assert (queue["level"], "no living worker serves it; 1 wait" in queue["message"]) == ("error", True)
    here("queues", "pause", "emails", "--reason", "down")
    [queue] = findings(here)["queue emails"]
    assert (queue["level"], "reason: down" in queue["advice"]) == ("warning", True)


def test_dead_letters_by_error(shell: Shell, here: Here) -> None:
    dispatched(here, payload='{"email": "bad"}')
    wait_for(lambda: here.json("runs", "count")["dead_lettered"] or shell("worker", "--burst").returncode)
    [dead] = findings(here)["dead letters"]
    assert (dead["level"], dead["message"]) == ("warning", "mail:welcome: 1, of ValueError")
    [group] = here.json("errors", "list")
    assert group["id"] in dead["advice"]
    assert "[red]no" in here.json("errors", "show", group["id"])["error"]["stack"]
    [run] = here.json("runs", "list", "--error", group["id"], "--field", "email=bad")["runs"]
    assert here.json("errors", "replay", group["id"], "--yes", "--rate", "50")["done"] == 1
    assert here.json("runs", "show", run["id"])["run"]["replayed_as"]


@pytest.mark.long
def test_runs_of_a_dead_worker_are_taken_back(shell: Shell, here: Here) -> None:
    worker, run_id = start_performing(shell, here, "test:sleep", 60)
    worker.kill()
    worker.communicate(timeout=300)

    def repaired() -> str:
        return str(findings(here, "--repair", status=1))  # the run waits now, and no worker serves its queue

    assert "took back 1 runs of dead workers" in repaired()
    assert here.json("runs", "show", run_id)["run"]["state"] == "retrying"
    assert "took back 0 runs" in repaired()


def test_a_store_that_does_not_answer_is_a_finding(here: Here, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("ACTORJOBS_STORE_URL", "postgresql://u:secret-canary@127.0.0.1:1/x")
    status, output, errors = here("doctor")
    assert (status, "error   store:" in output) == (1, True)
    assert "secret-canary" not in output + errors
    monkeypatch.setenv("ACTORJOBS_GRACE", "soon")
    assert here("doctor")[0] == 2
