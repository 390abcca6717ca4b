"""The spending of costs within one claim."""

from __future__ import annotations

from actorjobs._jobs.limits.partition_key import PartitionKey
from actorjobs._jobs.options.limits import Rule
from actorjobs._store.limits.budgets import Budgets
from actorjobs._store.limits.fairness import Capacity, FairQueueState, choose
from actorjobs._store.limits.limiter import Limiter
from actorjobs._store.sql.limits import CostRow
from tests.store.conformance.support import JOB, row_to_claim


def weighted(*keys: str, tenant: str = "") -> str:
    """Return the key of a partition whose runs have a cost for each limit key."""
    return PartitionKey(4, tenant, keys, weighted=tuple((key, "digest") for key in keys)).format()


def make_budgets(remaining: dict[str, int], runs: dict[str, tuple[str, str]]) -> Budgets:
    """Return the budgets of keys with a limit of 10, given the partition and costs of each run."""
    limiters: dict[str, Limiter] = {}
    for key, units in remaining.items():
        limiters[key] = Limiter(rule=Rule(rate=(10, 60.0), is_weighted=True))
        limiters[key].take(units=10 - units)
    budgets = Budgets(limiters, [partition_key for partition_key, _ in runs.values()])
    budgets.rows = {run_id: CostRow(partition_key, costs, JOB, "") for run_id, (partition_key, costs) in runs.items()}
    return budgets


def spend_all(budgets: Budgets) -> list[str]:
    """Return the IDs of the runs that may start."""
    return [run_id for run_id, row in budgets.rows.items() if budgets.spend(run_id, row.partition_key)]


def test_runs_start_until_the_budget_is_spent_exactly() -> None:
    api = weighted("api")
    budgets = make_budgets({"api": 7}, {"a": (api, "3"), "b": (api, "4"), "free": (api, "0"), "c": (api, "1")})
    assert spend_all(budgets) == ["a", "b", "free"]
    assert (budgets.remaining, budgets.shortfalls) == ({"api": 0}, {"api": 1})


def test_cheap_runs_of_other_partitions_do_not_overtake_an_expensive_run() -> None:
    acme = weighted("api", tenant="acme")
    runs = {
        "expensive": (acme, "6"),
        "cheap": (weighted("api", tenant="globex"), "1"),
        "unrelated": (weighted("mail"), "1"),
    }
    budgets = make_budgets({"api": 5, "mail": 5}, runs)
    assert spend_all(budgets) == ["unrelated"]
    assert (budgets.holders, budgets.waiting) == ({"api": acme}, [budgets.rows["expensive"]])


def test_run_spends_on_all_of_its_keys_or_on_none() -> None:
    both = weighted("api", "customer=1")
    budgets = make_budgets({"api": 10, "customer=1": 5}, {"a": (both, "2 3"), "b": (both, "2 3")})
    assert spend_all(budgets) == ["a"]
    assert budgets.remaining == {"api": 8, "customer=1": 2}
    assert (budgets.holders, budgets.shortfalls) == ({"customer=1": both}, {"customer=1": 3})


def test_run_that_is_short_on_two_keys_holds_back_only_its_partition() -> None:
    first = weighted("api", "customer=1")
    runs = {"short": (first, "6 6"), "behind": (first, "1 1"), "other": (weighted("api", "customer=2"), "1 1")}
    budgets = make_budgets({"api": 5, "customer=1": 5, "customer=2": 5}, runs)
    assert spend_all(budgets) == ["other"]
    assert budgets.holders == {}


def test_shortfall_is_the_lowest_cost_that_a_key_could_not_afford() -> None:
    runs = {tenant: (weighted("api", "mail", tenant=tenant), costs) for tenant, costs in (("a", "7 9"), ("b", "8 6"))}
    budgets = make_budgets({"api": 5, "mail": 5}, runs)
    assert spend_all(budgets) == []
    assert budgets.shortfalls == {"api": 7, "mail": 6}


def test_cost_above_the_limit_takes_the_whole_budget() -> None:
    budgets = make_budgets({"api": 10}, {"huge": (weighted("api"), "99")})
    assert (spend_all(budgets), budgets.remaining) == (["huge"], {"api": 0})


def test_run_without_a_cost_spends_one_unit_of_a_weighted_key() -> None:
    budgets = make_budgets({"api": 2}, {"a": (weighted("api"), "1")})
    plain = PartitionKey(4, "", ("api",)).format()
    assert [budgets.spend(run_id, plain) for run_id in "xyz"] == [True, True, False]
    assert budgets.waiting == []


def test_run_that_was_locked_or_moved_does_not_start() -> None:
    budgets = make_budgets({"api": 10}, {"moved": (weighted("api", tenant="other"), "1")})
    assert not budgets.spend("moved", weighted("api"))
    assert not budgets.spend("locked", weighted("api"))
    assert budgets.remaining == {"api": 10}


def test_only_weighted_keys_with_a_rate_have_a_budget() -> None:
    rate = Rule(rate=(10, 1.0))
    limiters = {"api": Limiter(rule=rate), "plain": Limiter(rule=rate), "slots": Limiter(rule=Rule(concurrency=1))}
    partitions = [weighted("api", "slots", "unlimited"), PartitionKey(4, "", ("plain",)).format()]
    assert Budgets(limiters, partitions).remaining == {"api": 10}


def test_only_the_costs_of_claimed_runs_are_charged() -> None:
    api = weighted("api")
    budgets = make_budgets({"api": 10}, {"a": (api, "2"), "b": (api, "3"), "skipped": (api, "4")})
    spend_all(budgets)
    claims = [row_to_claim(run_id, partition_key=api) for run_id in "ab"]
    assert budgets.sum_costs([*claims, row_to_claim("unweighted")]) == {(api, "api"): 5}


def test_run_without_a_free_slot_spends_nothing() -> None:
    api = weighted("api")
    budgets = make_budgets({"api": 10}, {"a": (api, "2"), "b": (api, "3")})
    choice = choose({api: ["a", "b"]}, Capacity(5, {"api": 1}), FairQueueState(), budgets)
    assert (choice.run_ids, budgets.remaining) == (["a"], {"api": 8})
