// The graph of the records that a topic has received in each minute of the last hour.

import { recordsAt } from './address.js'
import { call, messageOf } from './calls.js'
import { axisEnd, h, withAxes } from './elements.js'
import { page } from './page.js'
import { between, minute, some, sum } from './text.js'

/**
 * @import { Message } from './calls.js'
 * @import { Topic } from './reading.js'
 *
 * @typedef {object} Counts
 * @property {string} subject Changes with the topic and its partitions.
 * @property {number} dueMs The time of the next count.
 * @property {Map<number, number>} before The number of records before each time.
 * @property {{at: number, records: number}[]} bars
 * @property {string} [failure]
 */

const MINUTES = 60
const MINUTE_MS = 60_000
const REFRESH_MS = 10_000
// With more partitions, the graph would cost the cluster too much.
const PARTITIONS_MAX = 100

/** @type {Counts | undefined} */
let counts

/**
 * Returns the graph. The screen does not wait for the numbers: it is drawn again when they arrive.
 * @param {Topic} topic
 */
export function activity({ name, id, partitions }) {
  if (partitions.length > PARTITIONS_MAX) return h('div', { hidden: true })
  if (partitions.some(({ high_watermark }) => high_watermark === undefined)) {
    return h('p.dim', {}, 'The graph needs a leader in each partition.')
  }
  const subject = `${id} ${partitions.length}`
  if (counts?.subject !== subject) counts = { subject, dueMs: 0, before: new Map(), bars: [] }
  if (Date.now() >= counts.dueMs) countMinutes(name, counts)
  if (counts.failure) return h('p.dim', {}, `The graph is not available: ${counts.failure}`)
  return graph(name, counts.bars)
}

/**
 * One look-up follows the other, because a browser has few connections without TLS, and the records
 * need some.
 * @type {(topic: string, counts: Counts) => Promise<void>}
 */
async function countMinutes(topic, counts) {
  counts.dueMs = Infinity
  const start = Math.floor(Date.now() / MINUTE_MS - MINUTES + 1) * MINUTE_MS
  const times = Array.from({ length: MINUTES }, (_, n) => start + n * MINUTE_MS)
  /** @type {(spec: Message) => Promise<number>} */
  const lookUp = async spec => sum((await call('LogService/ListOffsets', { topic, spec })).offsets,
    (/** @type {Message} */ { offset, skips }) => between(0, offset, skips))
  try {
    const before = new Map()
    for (const at of times) {
      before.set(at, counts.before.get(at)
        ?? await lookUp({ append_time_ms: at, allow_future_time: true }))
    }
    const end = await lookUp({ boundary: 'LOG_BOUNDARY_LATEST' })
    counts.before = before
    counts.bars = times.map(at =>
      ({ at, records: Math.max(0, (before.get(at + MINUTE_MS) ?? end) - before.get(at)) }))
    counts.failure = undefined
  } catch (error) {
    counts.failure = messageOf(error)
  }
  counts.dueMs = Date.now() + REFRESH_MS
  page.draw()
}

/** @type {(topic: string, bars: Counts['bars']) => HTMLElement} */
function graph(topic, bars) {
  const most = axisEnd(bars.map(({ records }) => records))
  const attributes = {
    viewBox: `0 0 ${MINUTES * 10 - 1.6} 56`,
    preserveAspectRatio: 'none',
    role: 'img',
    'aria-label': 'Records per minute in the last hour',
  }
  return withAxes(h('svg', attributes, bars.map(({ at, records }, n) => h('rect.bar', {
    x: n * 10, width: 8.4, y: 54 - records / most * 52, height: records / most * 52 + 2,
    onclick: () => { location.hash = recordsAt(topic, { from: new Date(at).toISOString() }) },
  }, h('title', {}, `${minute(at)}: ${some(records, 'record')}`)))), most, '/min')
}
