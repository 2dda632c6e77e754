"""The table of results, which marks the cells that need attention."""

from dataclasses import dataclass

from trial import CONCURRENCY, Cost

RATIO_MAX = 10
# Repeated runs differ by about a third, so less growth than this may be noise.
GROWTH_MAX = 1.5

LEGEND = f"""\
Processor time for each record, in µs, as client + three nodes. A search counts the records that it
scans, an indexed read the keys that it looks up, and a filtered queue the jobs that it delivers.
Topics have one partition, clients connect to its leader, and the workers of the libraries run
{CONCURRENCY} handlers at once.

Only the figures of the command line include the client's start-up. Joining a group, stopping a
worker and creating a webhook are included. Such fixed costs weigh more on the small input, so
growth is normally below 1.

"To fastest" compares the nodes' time on the large input with the least of the same work. "Growth"
is large / small. Bold marks a ratio above {RATIO_MAX}, and growth above {GROWTH_MAX}.

| Work | Client | Records | A tenth | All | To fastest | Growth: client | Growth: nodes |
|---|---|--:|--:|--:|--:|--:|--:|"""


@dataclass
class Result:
    work: str
    interface: str
    records: int
    # The costs with the small and the large input, unless the cell has failed.
    costs: tuple[Cost, Cost] | None = None
    error: str = ""

    def __str__(self) -> str:
        outcome = f"{show(self.costs[1])} µs" if self.costs else f"FAILED: {self.error}"
        return f"{self.work}/{self.interface}: {outcome}"


def render(results: list[Result], value_bytes: float, idle_share: float) -> str:
    lines = [
        f"Values average {value_bytes:.0f} bytes. Idle nodes use {idle_share:.1%} of a core, "
        "which is not subtracted.\n",
        LEGEND,
    ]
    for result in results:
        columns = [result.work, result.interface, f"{result.records:,}"]
        if result.costs:
            small, large = result.costs
            fastest = min(r.costs[1].nodes for r in results if r.costs and r.work == result.work)
            columns += [show(small), show(large), mark(large.nodes / fastest, RATIO_MAX)]
            columns += [mark(large.client / small.client, GROWTH_MAX)]
            columns += [mark(large.nodes / small.nodes, GROWTH_MAX)]
        else:
            columns += ["**failed:** " + result.error.replace("|", r"\|"), "", "", "", ""]
        lines.append(f"| {' | '.join(columns)} |")
    return "\n".join(lines)


def show(cost: Cost) -> str:
    return " + ".join(f"{micros:,.0f}" if micros >= 100 else f"{micros:.3g}" for micros in cost)


def mark(ratio: float, limit: float) -> str:
    return f"**{ratio:.2f}**" if ratio > limit else f"{ratio:.2f}"
