// The last hour, for graphs. Each node remembers its own part, so a graph is complete as soon as
// the page opens.

import { call } from './calls.js'
import { page } from './page.js'

export const HOUR_MS = 36e5
const STEP_MS = 10_000

// The graphs of the current screen, and the time at which they were requested.
let known = { group: null }

// Returns the graphs `produced` and `fetched` in records per second, and `lag` for one group or for
// all groups. Each graph has a value for every ten seconds, the oldest first, and null where no
// node has a sample. A screen does not wait for the nodes: it is drawn again when they have
// answered.
export function lastHour(group = '') {
  if (known.group !== group) known = { group, asked: -Infinity, graphs: addUp([]) }
  if (performance.now() - known.asked > STEP_MS) load(known)
  return known.graphs
}

async function load(current) {
  current.asked = performance.now()
  // During an upgrade, an older node ignores `history_of_group`. Without `names`, that node would
  // send all of its metrics.
  const request = { history_of_group: current.group, names: ['quipu_storage_disk_free'] }
  const answers = await Promise.allSettled(
    page.cluster.nodes.filter(node => node.alive)
      .map(({ id }) => call('ClusterService/GetMetrics', { ...request, node_id: id })))
  // The page reports a node that does not answer, and keeps what it knows.
  if (answers.every(({ status }) => status === 'rejected')) return
  current.graphs = addUp(answers.map(({ value }) => value?.history ?? []))
  page.draw()
}

// Adds up the histories of nodes. A sample stands for the time since the sample before it, and the
// newest one lasts until now.
function addUp(histories) {
  const steps = HOUR_MS / STEP_MS, empty = () => Array(steps + 1).fill(null)
  const stepOf = ({ age_ms }) => Math.max(0, steps - Math.round(age_ms / STEP_MS))
  const graphs = { produced: empty(), fetched: empty(), lag: empty() }
  for (const samples of histories) samples.slice(1).forEach((sample, n) => {
    const before = samples[n], seconds = (before.age_ms - sample.age_ms) / 1000
    const end = sample === samples.at(-1) ? steps + 1 : stepOf(sample)
    for (let step = stepOf(before); step < end; step++) {
      graphs.produced[step] += (sample.produced_records - before.produced_records) / seconds
      graphs.fetched[step] += (sample.fetched_records - before.fetched_records) / seconds
      graphs.lag[step] += Number(sample.lag_records)
    }
  })
  return graphs
}
