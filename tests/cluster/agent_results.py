"""Examines the results and the counts of real agents."""

from collections import Counter
from typing import Any

from tests.cluster.agents import Agent, Cluster, ledger_closes
from tests.waiting import wait_for


def where(records: list[dict[str, Any]]) -> Counter[str]:
    """Which node made each result that is good."""
    return Counter(
        record["provenance"][0]["executed_on"].partition("/")[0]
        for record in records
        if record["state"] == "ok"
    )


def failed(agent: Agent) -> list[dict[str, Any]]:
    return [record for record in agent.records() if record["state"] == "failed"]


def goodput(records: list[dict[str, Any]]) -> float:
    return sum(record["state"] == "ok" for record in records) / len(records)


def wait_until_served(agent: Agent, share: float = 0.8) -> list[dict[str, Any]]:
    """Returns the newest 30 results once that *share* of them is good, all from now on."""
    began = len(agent.records())

    def served() -> list[dict[str, Any]]:
        newest = agent.records()[began:][-30:]
        return newest if len(newest) == 30 and goodput(newest) > share else []

    return wait_for(served, f"{agent.name} gets results")


def end(agent: Agent) -> None:
    """Asks *agent* to end: every frame has one end."""
    summary = agent.stop()
    assert not list(ledger_closes(summary)), agent.name
    ids = [record["id"] for record in agent.records()]
    assert len(ids) == len(set(ids)), agent.name


def check_ledgers(cluster: Cluster) -> None:
    """While all runs: no result came twice, and the counts of each camera add up."""
    for agent in cluster.agents.values():
        ids = [record["id"] for record in agent.records()]
        assert len(ids) == len(set(ids)), agent.name
        for stream in agent.status().get("streams", ()):
            ended = sum(stream[state] for state in ("ok", "late", "dropped", "failed", "open"))
            assert stream["passed"] == ended
