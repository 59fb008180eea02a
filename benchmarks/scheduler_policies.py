"""Compares the scheduler with common policies, in virtual time.

    python benchmarks/scheduler_policies.py [--seeds N] [--seconds S]

One device runs batches of up to 8. A batch of b items costs a + b c; a full one takes 12 to 20 ms,
of which a is 20 to 30 %. Load 1.0 is the capacity with full batches. Three live applications of
weights 1, 1 and 2 own 60, 20 and 20 % of the streams. Deadlines are 33, 100, 200 and 500 ms, rates
differ fourfold, and jitter is 10 %. All policies see the same arrivals. Only ours also has an
archive with a backlog, since the others have no such class.

met       live frames that ended by their deadlines, of all that arrived
Jain      fairness index (Jain, 1984) of each application's service relative to its entitlement: its
          weighted max-min share of the device time that the policy turned into frames in time
starved   streams without service for 10 of their periods, thinned to their entitlement. A policy
          that serves little has small entitlements, so read it beside met; at 1,000 streams
          10 thinned periods are a minute under overload: see it with --seconds 200
late      frames that ran and ended late: wasted work
"""

from __future__ import annotations

import argparse
import heapq
import random
from collections import deque
from collections.abc import Callable, Sequence
from dataclasses import asdict, dataclass
from typing import Protocol

from edgesdk.core.sched import Batch, Scheduler

MS = 1_000_000
SECOND = 1_000_000_000
BATCH = 8
WEIGHTS = (1, 1, 2)
ARCHIVE = 1 << 40
FAR = 1 << 61

REACH = {
    (64, 0.6): 0.95,
    (64, 0.9): 0.90,
    (64, 1.6): 0.50,
    (1000, 0.6): 0.95,
    (1000, 0.9): 0.70,
    (1000, 1.6): 0.45,
}


@dataclass(frozen=True)
class LoadStream:
    app: int
    model: int
    period: int
    deadline: int


@dataclass(frozen=True)
class Load:
    streams: list[LoadStream]
    models: list[list[int]]  # cost of a batch of 1..8, ns
    arrivals: list[tuple[int, int]]  # (instant, stream), in order
    end: int


def make_load(streams: int, models: int, times: float, seed: int, seconds: float) -> Load:
    """Generates *seconds* of frames at *times* the capacity with full batches."""
    rng = random.Random(seed)
    costs = []
    for _ in range(models):
        full = rng.uniform(12, 20) * MS
        fixed = full * rng.uniform(0.2, 0.3)
        costs.append([round(fixed + (full - fixed) * b / BATCH) for b in range(1, BATCH + 1)])
    owners = [0] * (streams * 6 // 10) + [1] * (streams * 2 // 10)
    owners += [2] * (streams - len(owners))
    rng.shuffle(owners)
    rates = [rng.choice((0.5, 1, 1, 2)) for _ in range(streams)]
    demand = sum(rate * costs[i % models][-1] / BATCH for i, rate in enumerate(rates))
    made, arrivals = [], []
    for i, rate in enumerate(rates):
        period = round(demand / times / rate)
        made.append(LoadStream(owners[i], i % models, period, rng.choice((33, 100, 200, 500)) * MS))
        at = rng.uniform(0, period)
        while at < seconds * SECOND:
            arrivals.append((max(0, round(at + rng.uniform(-0.1, 0.1) * period)), i))
            at += period
    return Load(made, costs, sorted(arrivals), round(seconds * SECOND))


class Policy(Protocol):
    def submit(self, stream: int, job: int, deadline: int, now: int) -> None: ...

    def next(self, now: int) -> tuple[Sequence[int], int] | None:
        """Returns the next batch of live jobs and its cost. The previous batch has ended."""


class Fifo:
    """First come, first served; neighbours in the queue with the same model share a batch."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.queue: deque[tuple[int, int]] = deque()

    def submit(self, stream: int, job: int, deadline: int, now: int) -> None:
        self.queue.append((self.load.streams[stream].model, job))

    def next(self, now: int) -> tuple[Sequence[int], int] | None:
        if not self.queue:
            return None
        model = self.queue[0][0]
        jobs: list[int] = []
        while self.queue and len(jobs) < BATCH and self.queue[0][0] == model:
            jobs.append(self.queue.popleft()[1])
        return jobs, self.load.models[model][len(jobs) - 1]


class ModelFifo:
    """One queue per model. Runs full batches, or a partial one after 5 ms, as dynamic batchers
    do.
    """

    def __init__(self, load: Load) -> None:
        self.load = load
        self.queues: list[deque[tuple[int, int]]] = [deque() for _ in load.models]

    def submit(self, stream: int, job: int, deadline: int, now: int) -> None:
        self.queues[self.load.streams[stream].model].append((now, job))

    def next(self, now: int) -> tuple[Sequence[int], int] | None:
        waiting = [(q[0][0], m) for m, q in enumerate(self.queues) if q]
        ready = [
            (since, m)
            for since, m in waiting
            if len(self.queues[m]) >= BATCH or now - since >= 5 * MS
        ]
        if not ready:
            return ((), 5 * MS - (now - min(waiting)[0])) if waiting else None
        model = min(ready)[1]
        queue = self.queues[model]
        jobs = [queue.popleft()[1] for _ in range(min(BATCH, len(queue)))]
        return jobs, self.load.models[model][len(jobs) - 1]


class Edf:
    """Earliest deadline first; a batch grows while its head still ends in time."""

    def __init__(self, load: Load, *, drop: bool) -> None:
        self.load = load
        self.drop = drop
        self.queues: list[list[tuple[int, int]]] = [[] for _ in load.models]

    def submit(self, stream: int, job: int, deadline: int, now: int) -> None:
        heapq.heappush(self.queues[self.load.streams[stream].model], (deadline, job))

    def next(self, now: int) -> tuple[Sequence[int], int] | None:
        if self.drop:
            for model, queue in enumerate(self.queues):
                while queue and queue[0][0] < now + self.load.models[model][0]:
                    heapq.heappop(queue)
        urgent = [(queue[0], model) for model, queue in enumerate(self.queues) if queue]
        if not urgent:
            return None
        (deadline, _), model = min(urgent)
        costs, queue = self.load.models[model], self.queues[model]
        lost = deadline < now + costs[0]
        jobs = [heapq.heappop(queue)[1]]
        while queue and len(jobs) < BATCH and (lost or now + costs[len(jobs)] <= deadline):
            jobs.append(heapq.heappop(queue)[1])
        return jobs, costs[len(jobs) - 1]


class Ours:
    """libedgesdk's scheduler, with an archive application whose queue is never empty."""

    def __init__(self, load: Load) -> None:
        self.load = load
        self.sched = Scheduler(max_streams=len(load.streams) + 4)
        apps = [self.sched.add_app(weight) for weight in WEIGHTS]
        models = [self.sched.add_model(costs) for costs in load.models]
        self.streams = [
            self.sched.add_stream(
                apps[s.app],
                models[s.model],
                period_ns=s.period,
                deadline_ns=s.deadline,
                depth=BATCH,
            )
            for s in load.streams
        ]
        self.running: tuple[int, int] | None = None
        archive = self.sched.add_app(1, archive=True)
        for model in models[:4]:
            stream = self.sched.add_stream(archive, model, period_ns=0, deadline_ns=FAR, depth=8)
            for _ in range(4):
                self.sched.submit(stream, ARCHIVE | stream, deadline_ns=FAR, now_ns=0)

    def submit(self, stream: int, job: int, deadline: int, now: int) -> None:
        self.sched.submit(self.streams[stream], job, deadline_ns=deadline, now_ns=now)
        self.sched.drops()

    def next(self, now: int) -> tuple[Sequence[int], int] | None:
        if self.running:
            batch, cost = self.running
            self.sched.done(batch, now, took_ns=cost)
            self.running = None
        found = self.sched.next(0, now)
        if not isinstance(found, Batch):
            return None
        cost = self.load.models[found.model][found.items - 1]
        self.running = found.id, cost
        for job in found.jobs:
            if job & ARCHIVE:
                self.sched.submit(job ^ ARCHIVE, job, deadline_ns=FAR, now_ns=now)
        return [job for job in found.jobs if not job & ARCHIVE], cost


@dataclass(frozen=True)
class Figures:
    met: float
    jain: float
    starved: int
    late: int
    batch: float


def max_min(total: float, demands: Sequence[float]) -> list[float]:
    """The weighted max-min division of *total*."""
    got = [0.0] * len(demands)
    hungry = set(range(len(demands)))
    while hungry:
        each = total / sum(WEIGHTS[i] for i in hungry)
        full = {i for i in hungry if demands[i] <= each * WEIGHTS[i]}
        if not full:
            for i in hungry:
                got[i] = each * WEIGHTS[i]
            break
        for i in full:
            got[i] = demands[i]
            total -= demands[i]
        hungry -= full
    return got


def simulate(policy: Policy, load: Load) -> Figures:
    now = taken = met = late = batches = ran = 0
    last, gap = [0] * len(load.streams), [0] * len(load.streams)
    item = [costs[-1] / BATCH for costs in load.models]
    asked, got = [0.0] * len(WEIGHTS), [0.0] * len(WEIGHTS)
    for _, index in load.arrivals:
        asked[load.streams[index].app] += item[load.streams[index].model]

    def arrive(until: int) -> None:
        nonlocal taken
        while taken < len(load.arrivals) and load.arrivals[taken][0] <= until:
            at, index = load.arrivals[taken]
            policy.submit(index, taken, at + load.streams[index].deadline, at)
            taken += 1

    while now < load.end:
        arrive(now)
        found = policy.next(now)
        if found is None:
            if taken == len(load.arrivals):
                break
            now = max(now, load.arrivals[taken][0])
            continue
        jobs, cost = found
        batches += bool(jobs)
        ran += len(jobs)
        arrive(now + cost - 1)
        now += cost
        for job in jobs:
            at, index = load.arrivals[job]
            stream = load.streams[index]
            if now > at + stream.deadline:
                late += 1
                continue
            met += 1
            got[stream.app] += item[stream.model]
            gap[index] = max(gap[index], now - last[index])
            last[index] = now
    owed = max_min(sum(got), asked)
    share = [g / o if o else 1.0 for g, o in zip(got, owed, strict=True)]
    squares = sum(x * x for x in share)
    starved = 0
    for index, stream in enumerate(load.streams):
        kept = owed[stream.app] / asked[stream.app]
        longest = max(gap[index], load.end - last[index])
        starved += longest * kept > 10 * stream.period
    return Figures(
        met=met / len(load.arrivals),
        jain=sum(share) ** 2 / (len(share) * squares) if squares else 0.0,
        starved=starved,
        late=late,
        batch=ran / max(batches, 1),
    )


POLICIES: dict[str, Callable[[Load], Policy]] = {
    "FIFO": Fifo,
    "per-model FIFO, 5 ms": ModelFifo,
    "EDF": lambda load: Edf(load, drop=False),
    "EDF with late drop": lambda load: Edf(load, drop=True),
    "edgesdk": Ours,
}


def worst_and_mean(runs: Sequence[Figures]) -> Figures:
    """Mean of met and batch; the worst seed's fairness, starvation and lateness."""
    return Figures(
        met=sum(r.met for r in runs) / len(runs),
        jain=min(r.jain for r in runs),
        starved=max(r.starved for r in runs),
        late=max(r.late for r in runs),
        batch=sum(r.batch for r in runs) / len(runs),
    )


def shortfalls(rows: Sequence[dict[str, float | int | str]]) -> list[str]:
    """Returns the targets that our scheduler misses."""
    found = []
    for row in rows:
        missed = [
            f"{name} {float(row[key]):.3f} of {bar:.2f}"
            for name, key, bar in (("met", "met", row["reach"]), ("Jain", "jain", 0.98))
            if float(row[key]) < float(bar)
        ]
        missed += [f"{key} {row[key]}" for key in ("starved", "late") if row[key]]
        if row["policy"] == "edgesdk" and missed:
            found.append(f"{row['streams']} streams, load {row['load']}x: " + ", ".join(missed))
    return found


WHY = """\
Beyond capacity, met and Jain trade off. The application with 60 % of the streams fills batches best
but has the smallest entitlement, while the others are entitled to all their frames with 33 ms
deadlines, which need small batches at once. MARGIN and the price of device time
(native/src/sched_share.c, sched_overload.c) set that trade-off; both targets lie just beyond it."""


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0] if __doc__ else None)
    parser.add_argument("--seeds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=20.0)
    options = parser.parse_args()
    rows: list[dict[str, float | int | str]] = []
    for (streams, times), reach in REACH.items():
        models = 8 if streams == 64 else 20
        loads = [
            make_load(streams, models, times, seed, options.seconds)
            for seed in range(options.seeds)
        ]
        for name, policy in POLICIES.items():
            figures = worst_and_mean([simulate(policy(load), load) for load in loads])
            rows.append(
                {
                    "streams": streams,
                    "load": times,
                    "reach": reach,
                    "policy": name,
                    **asdict(figures),
                }
            )
    print(
        f"{options.seeds} seeds of {options.seconds:g} s; mean of met and batch, worst of the rest"
    )
    for row in rows:
        if row["policy"] == "FIFO":
            print(
                f"\n{row['streams']} streams, load {row['load']}x; reach: met {row['reach']:.2f}, "
                "Jain 0.98, starved 0, late 0"
            )
        print(
            f"  {row['policy']:<22} met {row['met']:.3f}   Jain {row['jain']:.3f}   "
            f"starved {row['starved']:>3}   late {row['late']:>5}   batch {row['batch']:.1f}"
        )
    if short := shortfalls(rows):
        print("\nWhere edgesdk falls short:")
        print("\n".join(f"  {line}" for line in short))
        print(WHY)


if __name__ == "__main__":
    main()
