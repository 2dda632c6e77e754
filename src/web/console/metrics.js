// The metrics of all nodes in the last two minutes. They are those that Prometheus reads, so
// Grafana shows the same figures. A figure is undefined while no node has reported it.

import { call } from './calls.js'

/**
 * @typedef {Record<string, string>} Labels
 * @typedef {Map<string, {labels: Labels, value: number}[]>} Metrics
 * @typedef {{timeMs: number, nodes: Map<number, Metrics>}} Sample
 */

const KEPT_MS = 120_000
// Figures without a graph are means of this many samples, which are ten seconds.
const RECENT = 5
const TREND_MIN_MS = 9000
// Each screen waits for the metrics, so a frozen node must not delay them for long.
const TIMEOUT_MS = 2000
// The first part of the names of the metrics that the screens use.
const NAMES = [
  'quipu_topic_', 'quipu_group', 'quipu_queue_', 'quipu_link_received', 'quipu_storage_disk_free',
  'quipu_storage_fsync_duration', 'quipu_rpc_connections', 'quipu_rpc_request_duration',
  'quipu_user_', 'quipu_bucket_',
]

/** @type {Sample[]} */
let samples = []

/**
 * Returns a map from the name of a metric to its series, and from the name with each label to those
 * that have it. So screens with thousands of topics and groups find the series of each at once.
 * @param {string} text
 */
function parse(text) {
  /** @type {Metrics} */
  const metrics = new Map()
  for (const [, name = '', labels = '', value] of text.matchAll(/^(\w+)(?:\{(.*)\})? (\S+)$/gm)) {
    const pairs = [...labels.matchAll(/(\w+)="((?:[^"\\]|\\.)*)"/g)]
      .map(([, key, text]) => [key, text])
    const series = { labels: Object.fromEntries(pairs), value: Number(value) }
    for (const key of [name, ...pairs.map(pair => `${name} ${pair.join('=')}`)]) {
      if (!metrics.get(key)?.push(series)) metrics.set(key, [series])
    }
  }
  return metrics
}

/**
 * Adds a sample from the metrics of each node that has answered.
 * @type {(timeMs: number, texts: [node: number, text: string][]) => void}
 */
export function addSample(timeMs, texts) {
  const nodes = new Map(texts.map(([id, text]) => [id, parse(text)]))
  samples = [...samples.filter(sample => timeMs - sample.timeMs < KEPT_MS), { timeMs, nodes }]
}

/** @param {{id: number, alive: boolean}[]} nodes */
export async function measure(nodes) {
  const timeMs = performance.now()
  /** @type {(node: {id: number}) => Promise<[number, string]>} */
  const read = async ({ id }) => [id, (await call('ClusterService/GetMetrics',
    { node_id: id, names: NAMES }, { timeoutMs: TIMEOUT_MS })).text]
  const answers = await Promise.allSettled(nodes.filter(node => node.alive).map(read))
  addSample(timeMs, answers.flatMap(answer => answer.status === 'fulfilled' ? [answer.value] : []))
}

/** @type {(sample: Sample, node?: number) => number[]} */
const nodesOf = (sample, node) =>
  [...sample.nodes.keys()].filter(id => node === undefined || id === node)

/** @type {(sample: Sample, name: string, labels: Labels, node?: number) => number[]} */
function values(sample, name, labels, node) {
  const wanted = Object.entries(labels), key = wanted[0] ? `${name} ${wanted[0].join('=')}` : name
  return nodesOf(sample, node).flatMap(id => sample.nodes.get(id)?.get(key) ?? [])
    .filter(series => wanted.every(([key, value]) => series.labels[key] === value))
    .map(({ value }) => value)
}

/** @param {number[]} numbers */
const total = numbers => numbers.reduce((sum, number) => sum + number, 0)

/**
 * Returns the sum of the current values of a metric. `labels` selects series, and `node` a node.
 * @type {(name: string, labels?: Labels, node?: number) => number | undefined}
 */
export function sumOf(name, labels = {}, node = undefined) {
  const now = samples.at(-1)
  return now && nodesOf(now, node).length > 0 ? total(values(now, name, labels, node)) : undefined
}

/**
 * Returns the growth of a counter per second, as the mean of the last ten seconds. It counts only
 * the nodes that both samples have, because the sum over all nodes falls when a node stops.
 * @type {typeof sumOf}
 */
export function rateOf(name, labels = {}, node = undefined) {
  const before = samples.at(-1 - RECENT) ?? samples[0], now = samples.at(-1)
  if (!before || !now || before === now) return undefined
  const growths = nodesOf(now, node).filter(id => before.nodes.has(id)).map(id =>
    Math.max(0, total(values(now, name, labels, id)) - total(values(before, name, labels, id))))
  return growths.length > 0 ? total(growths) / (now.timeMs - before.timeMs) * 1000 : undefined
}

/**
 * Returns the time within which 99 % of the calls of the last ten seconds have ended, in
 * milliseconds. Returns 0 without calls, and Infinity above the highest bucket.
 * @type {(name: string, labels?: Labels, node?: number) => number}
 */
export function slowest(name, labels = {}, node = undefined) {
  const series = [...samples.at(-1)?.nodes.values() ?? []]
    .flatMap(metrics => metrics.get(`${name}_bucket`) ?? [])
  const seconds = (text = '') => text === '+Inf' ? Infinity : Number(text)
  const limits = [...new Set(series.map(({ labels }) => labels.le ?? ''))]
    .sort((a, b) => seconds(a) - seconds(b))
  const calls = limits.map(le => rateOf(`${name}_bucket`, { ...labels, le }, node) ?? 0)
  const all = calls.at(-1) ?? 0
  return all > 0 ? seconds(limits[calls.findIndex(number => number >= all * 0.99)]) * 1000 : 0
}

/**
 * Returns the change of a gauge per second. It looks back only as long as the same nodes report
 * the gauge, because a missing series is not a value of 0.
 * @type {(name: string, labels: Labels) => number | undefined}
 */
export function trend(name, labels) {
  /** @param {Sample} sample */
  const reporters = sample =>
    `${nodesOf(sample).filter(id => values(sample, name, labels, id).length > 0)}`
  const now = samples.at(-1), present = now && reporters(now)
  if (!now || !present) return undefined
  const first = samples[samples.findLastIndex(sample => reporters(sample) !== present) + 1] ?? now
  const ms = now.timeMs - first.timeMs
  if (ms < TREND_MIN_MS) return undefined
  return (total(values(now, name, labels)) - total(values(first, name, labels))) / ms * 1000
}
