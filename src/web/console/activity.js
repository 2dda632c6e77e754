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
 * @property {{at: number, start: number, records: number}[]} bars `start` counts earlier records.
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
  if (counts?.subject !== subject) counts = { subject, dueMs: 0, bars: [] }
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
  const first = Math.floor(Date.now() / MINUTE_MS - MINUTES + 1) * MINUTE_MS
  /** @type {(spec: Message) => Promise<number>} */
  const lookUp = async spec => sum((await call('LogService/ListOffsets', { topic, spec })).offsets,
    (/** @type {Message} */ { offset, skips }) => between(0, offset, skips))
  /** @param {number} at */
  const countBefore = async at => counts.bars.find(bar => bar.at === at)?.start
    ?? lookUp({ append_time_ms: at, allow_future_time: true })
  /**
   * Returns the bars from a time on, given the numbers of records before and after them. Halving
   * the time saves the look-ups for idle minutes.
   * @type {(at: number, minutes: number, start: number, end: number) => Promise<Counts['bars']>}
   */
  const barsOf = async (at, minutes, start, end) => {
    if (minutes === 1) return [{ at, start, records: Math.max(0, end - start) }]
    const half = Math.floor(minutes / 2)
    const middleMs = at + half * MINUTE_MS
    const middle = start === end ? start : await countBefore(middleMs)
    return [...await barsOf(at, half, start, middle),
      ...await barsOf(middleMs, minutes - half, middle, end)]
  }
  try {
    const start = await countBefore(first)
    const end = await lookUp({ boundary: 'LOG_BOUNDARY_LATEST' })
    counts.bars = await barsOf(first, MINUTES, start, end)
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
