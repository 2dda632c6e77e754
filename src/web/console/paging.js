// Reads one page of records from ranges of offsets, forwards or backwards.
//
// A page covers one range in each partition, and has exactly the matching records of these ranges.
// So the pages before and after it begin at the ends of its ranges, and no record is lost or
// repeated between them.
//
// Each partition needs requests of its own. One response for all of them could be full with the
// records of one partition, and would fail if a single partition has no leader.

import { CallError, hasCode, isTemporary } from './calls.js'
import { readLines } from './lines.js'
import { clamp, parsePosition, positionText, rewind } from './position.js'
import { between, sum } from './text.js'
import { recordOfLine, sizeOf } from './values.js'

/**
 * @import { Range } from './position.js'
 * @import { Line, StoredRecord } from './values.js'
 *
 * @typedef {Range & {partition: number, skips: Range[]}} Part The offsets to read in a partition.
 *
 * @typedef {object} Query
 * @property {{name: string, id: string}} topic
 * @property {{key?: string, contains?: string, filter?: string}} search
 * @property {AbortSignal} signal
 *
 * @typedef {object} Page
 * @property {StoredRecord[]} records The oldest one comes first.
 * @property {Map<number, Range>} covered
 * @property {Map<number, unknown>} failures The partitions whose ranges end at an error.
 * @property {Map<number, number>} heldBack The offsets at which open transactions begin.
 * @property {boolean} hasUnreadable True if the filter has skipped values that are not JSON.
 */

export const PAGE_RECORDS = 100
// A page ends with the record that exceeds this size, and so does a response.
const PAGE_BYTES = 8 << 20
const RESPONSE_BYTES = 4 << 20
const RESPONSE_RECORDS = 500
// The factor by which the number of offsets changes from one request to the next.
const WIDENING = 4
// Without TLS, a browser opens only six connections to a server, and the calls need some.
const REQUESTS_MAX = globalThis.location?.protocol === 'https:' ? 8 : 3
const ATTEMPTS = 3
const BACKOFF_MS = 200

/** @returns {Page} */
export const emptyPage = () => ({
  records: [], covered: new Map(), failures: new Map(), heldBack: new Map(), hasUnreadable: false,
})

/**
 * Reads the oldest records of `parts`, or with `isBackward` the newest ones. `onProgress` receives
 * the unfinished page, and the number of offsets that were examined. Throws only if aborted.
 * @param {Query} query
 * @param {Part[]} parts
 * @param {boolean} isBackward
 * @param {(page: Page, examined: number) => void} [onProgress]
 */
export async function readPage(query, parts, isBackward, onProgress) {
  const page = emptyPage()
  for (const { partition, start, end } of parts) {
    page.covered.set(partition, isBackward ? { start: end, end } : { start, end: start })
  }
  // A partition is finished as soon as one of its records does not fit.
  const finished = new Set()
  let examined = 0

  /** @type {(part: Part, span: number) => Promise<number>} Returns the next span. */
  async function step(part, span) {
    const { partition, skips } = part
    const covered = coveredOf(page, partition)
    const range = isBackward
      ? { start: Math.max(part.start, rewind(covered.start, span, skips)), end: covered.start }
      : { start: covered.end, end: part.end }
    const recordsMax = isBackward ? RESPONSE_RECORDS : Math.min(span, PAGE_RECORDS + 1)
    const found = { records: /** @type {StoredRecord[]} */ ([]), next: range.start }
    for await (const { next, records } of scan(query, page, partition, range, recordsMax)) {
      examined += between(found.next, next, skips)
      found.records.push(...records)
      found.next = next
      // A search can take long to find more, and the user should see these records meanwhile.
      if (!isBackward && records.length > 0) break
      onProgress?.(page, examined)
    }
    if (finished.has(partition)) return span
    if (isBackward && found.next < range.end) {
      // The server reads only forwards, and has stopped before the newest records of the range.
      examined -= between(range.start, found.next, skips)
      return Math.ceil(between(range.start, range.end, skips) / WIDENING)
    }
    if (isBackward) covered.start = range.start
    else covered.end = found.next
    const last = finished.size > 0 ? page.records.at(isBackward ? 0 : -1) : undefined
    for (const left of add(page, found.records, isBackward, last)) finished.add(left.partition)
    onProgress?.(page, examined)
    const hasRoom = found.records.length * WIDENING < RESPONSE_RECORDS
      && sum(found.records, sizeOf) * WIDENING < RESPONSE_BYTES
    return hasRoom ? span * WIDENING : span
  }

  /** @param {Part} part */
  function isOpen({ partition, start, end }) {
    const covered = coveredOf(page, partition)
    return !finished.has(partition) && (covered.start > start || covered.end < end)
  }

  const open = parts.filter(isOpen)
  const isSearch = Object.keys(query.search).length > 0
  // Without a search, the first requests together return a little more than a page.
  const span = isSearch ? RESPONSE_RECORDS : Math.ceil(PAGE_RECORDS * 1.25 / open.length) + 1
  const waiting = open.map(part => ({ part, span }))
  const work = async () => {
    for (let task; (task = waiting.shift());) {
      const { part, span } = task
      try {
        if (isOpen(part)) waiting.push({ part, span: await step(part, span) })
      } catch (error) {
        query.signal.throwIfAborted()
        page.failures.set(part.partition, error)
      }
    }
  }
  await Promise.all(Array.from({ length: REQUESTS_MAX }, work))
  query.signal.throwIfAborted()
  return page
}

/**
 * Returns the newest records of two pages. `newer` was read backwards, at most to the ends of
 * `page`.
 * @type {(page: Page, newer: Page) => Page}
 */
export function joinPages(page, newer) {
  const covered = structuredClone(page.covered)
  for (const [partition, range] of newer.covered) {
    if (newer.failures.has(partition)) continue
    const old = covered.get(partition)
    // If there is a gap between the two, the page gives up its older range.
    const start = old && old.end >= range.start ? old.start : range.start
    covered.set(partition, { start, end: range.end })
  }
  const joined = {
    records: [],
    covered,
    failures: newer.failures,
    heldBack: new Map([...page.heldBack, ...newer.heldBack]),
    hasUnreadable: page.hasUnreadable || newer.hasUnreadable,
  }
  add(joined, [
    ...page.records.filter(({ partition, offset }) => offset >= coveredOf(joined, partition).start),
    ...newer.records.filter(({ partition }) => !newer.failures.has(partition)),
  ], true)
  return joined
}

/** @type {(page: Page, partition: number) => Range} */
function coveredOf(page, partition) {
  const covered = page.covered.get(partition)
  if (!covered) throw new Error(`The page does not cover partition ${partition}.`)
  return covered
}

/**
 * Adds records to a page. Returns those that do not fit or come after `last`, and takes their
 * offsets out of the page's ranges.
 * @param {Page} page
 * @param {StoredRecord[]} records
 * @param {boolean} isBackward
 * @param {StoredRecord} [last]
 */
function add(page, records, isBackward, last) {
  const all = oldestFirst([...page.records, ...records])
  if (isBackward) all.reverse()
  let count = 0
  let bytes = 0
  for (const record of all) {
    count++
    bytes += sizeOf(record)
    if (count === PAGE_RECORDS || bytes > PAGE_BYTES || record === last) break
  }
  const left = all.splice(count)
  for (const { partition, offset } of left) {
    const covered = coveredOf(page, partition)
    if (isBackward) covered.start = Math.max(covered.start, offset + 1)
    else covered.end = Math.min(covered.end, offset)
  }
  page.records = isBackward ? all.reverse() : all
  return left
}

/**
 * Sorts by append time. The records of a partition keep their order even if a clock was set back.
 * @param {StoredRecord[]} records
 */
function oldestFirst(records) {
  const latest = new Map()
  const ranked = records.toSorted((a, b) => a.offset - b.offset).map(record => {
    const ms = Math.max(latest.get(record.partition) ?? -Infinity, record.appendTimeMs)
    latest.set(record.partition, ms)
    return { ms, record }
  })
  ranked.sort((a, b) => a.ms - b.ms || a.record.partition - b.record.partition)
  return ranked.map(({ record }) => record)
}

/**
 * Reads a range, until it ends or a response is full. Yields the matching records, and the offset
 * `next` before which there are no others. After a lost connection, it continues at that offset.
 * @param {Query} query
 * @param {Page} page Receives the remarks of the server.
 * @param {number} partition
 * @param {Range} range
 * @param {number} recordsMax
 * @returns {AsyncGenerator<{next: number, records: StoredRecord[]}, void, void>}
 */
async function* scan({ topic, search, signal }, page, partition, { start, end }, recordsMax) {
  let next = start
  let room = Math.min(recordsMax, end - start)
  let bytes = 0
  /** @type {StoredRecord[]} */
  const records = []
  for (let attempt = 1; ; attempt++) {
    const position = positionText({ offsets: new Map([[partition, next]]), topicId: topic.id })
    const parameters = { ...search, partition: `${partition}`, max_records: `${room}` }
    const before = next
    try {
      for await (const line of readLines(topic.name, parameters, position, signal)) {
        if (line.held_back?.to_offset) page.heldBack.set(partition, line.held_back.from_offset)
        if (line.unreadable) page.hasUnreadable = true
        if (line.topic && line.offset < end) {
          if (bytes > RESPONSE_BYTES) return yield { next, records }
          const record = recordOfLine(/** @type {Line} */ (line))
          records.push(record)
          bytes += sizeOf(record)
          room--
          next = record.offset + 1
        } else if (line.topic && !search.filter) {
          // With a filter, the read waits for the position, which counts the unreadable values.
          return yield { next: end, records }
        } else if (line.next) {
          const reached = parsePosition(line.next)?.offsets.get(partition) ?? next
          next = clamp(reached, { start: next, end })
          yield { next, records: records.splice(0) }
          if (next === end || room === 0) return
        }
      }
      throw new CallError('unavailable', 'The response has ended before the last record.')
    } catch (error) {
      if (next === end || room === 0) return yield { next, records }
      if (next > before) attempt = 1
      // A read also fails if compaction overtakes it, and can then continue.
      const mayPass = isTemporary(error) || hasCode(error, 'failed_precondition')
      if (signal.aborted || !mayPass || attempt === ATTEMPTS) throw error
    }
    await new Promise(resolve => setTimeout(resolve, attempt * BACKOFF_MS))
  }
}
