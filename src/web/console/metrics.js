// The metrics of all nodes in the last two minutes. They are those that Prometheus reads, so
// Grafana shows the same figures.

import { call } from './calls.js'

const SAMPLES_MAX = 60
// Figures without a graph are means of this many samples, which are ten seconds.
const RECENT = 5
// The first part of the names of the metrics that the screens use.
const NAMES = [
  'quipu_topic_', 'quipu_group', 'quipu_queue_', 'quipu_link_received', 'quipu_storage_disk_free',
  'quipu_storage_fsync_duration', 'quipu_rpc_connections', 'quipu_rpc_request_duration',
  'quipu_user_', 'quipu_bucket_',
]

// A sample has a time and, for each node, its metrics.
let samples = []

// Returns a map from the name of a metric to its series, and from the name with each label to those
// that have it. So screens with thousands of topics and groups find the series of each at once.
function parse(text) {
  const metrics = new Map()
  const add = (key, series) =>
    metrics.has(key) ? metrics.get(key).push(series) : metrics.set(key, [series])
  for (const [, name, labels = '', value] of text.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)) {
    const pairs = [...labels.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)]
      .map(([, key, text]) => [key, text])
    const series = { labels: Object.fromEntries(pairs), value: Number(value) }
    add(name, series)
    for (const pair of pairs) add(`${name} ${pair.join('=')}`, series)
  }
  return metrics
}

// Adds a sample. A node that does not answer is missing in it.
export async function measure(nodes) {
  const read = async ({ id }) => {
    const { text } = await call('ClusterService/GetMetrics', { node_id: id, names: NAMES })
    return [id, parse(text)]
  }
  const answers = await Promise.allSettled(nodes.filter(node => node.alive).map(read))
  const answered = answers.filter(({ status }) => status === 'fulfilled').map(({ value }) => value)
  samples = [...samples, { time: performance.now(), nodes: new Map(answered) }].slice(-SAMPLES_MAX)
}

function values(sample, name, labels, node) {
  const isWanted = series =>
    Object.entries(labels).every(([key, value]) => series.labels[key] === value)
  const nodes = [...sample?.nodes ?? []].filter(([id]) => node === undefined || id === node)
  const [label] = Object.entries(labels), key = label ? `${name} ${label.join('=')}` : name
  return nodes.flatMap(([, metrics]) => metrics.get(key) ?? [])
    .filter(isWanted)
    .map(({ value }) => value)
}

const total = numbers => numbers.reduce((sum, number) => sum + number, 0)

// Returns the sum of the current values of a metric. `labels` selects series, and `node` a node.
export const sumOf = (name, labels = {}, node = undefined) =>
  total(values(samples.at(-1), name, labels, node))

// Returns the sum of a metric in each sample.
const history = (name, labels = {}) => samples.map(sample => total(values(sample, name, labels)))

// Returns the growth of a counter between two samples, added up for the nodes that both have. The
// sum over all nodes would fall when a node stops, which looks like a pause of the cluster.
function growthBetween(before, now, name, labels, node) {
  const nodes = [...now.nodes.keys()]
    .filter(id => before.nodes.has(id) && (node === undefined || id === node))
  return total(nodes.map(id =>
    Math.max(0, total(values(now, name, labels, id)) - total(values(before, name, labels, id)))))
}

// Returns the growth of a counter per second, as the mean of the last ten seconds.
export function rateOf(name, labels = {}, node = undefined) {
  const before = samples.at(-1 - RECENT) ?? samples[0], now = samples.at(-1)
  return samples.length < 2
    ? 0
    : growthBetween(before, now, name, labels, node) / (now.time - before.time) * 1000
}

// Returns the time within which 99 % of the calls of the last ten seconds have ended, in
// milliseconds.
export function slowest(name, labels = {}, node = undefined) {
  const before = samples.at(-1 - RECENT) ?? samples[0], now = samples.at(-1)
  if (!now) return 0
  const series = [...now.nodes.values()].flatMap(metrics => metrics.get(`${name}_bucket`) ?? [])
  const seconds = text => text === '+Inf' ? Infinity : Number(text)
  const limits = [...new Set(series.map(({ labels }) => labels.le))]
    .sort((a, b) => seconds(a) - seconds(b))
  const calls = limits.map(le =>
    growthBetween(before, now, `${name}_bucket`, { ...labels, le }, node))
  const limit = limits[calls.findIndex(number => number >= calls.at(-1) * 0.99)]
  return calls.at(-1) > 0 && Number.isFinite(seconds(limit)) ? seconds(limit) * 1000 : 0
}

// Returns the change of a gauge per second, or undefined for the first ten seconds.
export function trend(name, labels) {
  const seconds = (samples.at(-1)?.time - samples[0]?.time) / 1000
  const sums = history(name, labels)
  return seconds > 9 ? (sums.at(-1) - sums[0]) / seconds : undefined
}
