// Reads the dead letters of a queue: their number for each error, and one page of those with one
// error. It also selects those that a redrive or a drop may change.

import { call } from './calls.js'
import { sum } from './text.js'
import { contentOf } from './values.js'

/**
 * @import { Message } from './calls.js'
 * @import { Content, Place } from './values.js'
 *
 * @typedef {Place & {failures: number, error: string, failed_ms: number, first_failed_ms: number,
 *   content: Content | null}} Letter
 * @typedef {{error: string, count: number, firstMs: number, lastMs: number}} Tally
 * @typedef {{source: number, token: string}} Cursor An index into the sources, and a page token.
 */

const PAGE_LETTERS = 50
// The lists are read again after this time, or earlier if the number of dead letters changes.
const REFRESH_MS = 10_000
// After a count, the next one waits this many times as long as it took.
const REST_FACTOR = 4
const REST_MS_MIN = 1000
// Errors that contain an id can all differ, and a queue can have a million dead letters.
const ERRORS_MAX = 10_000
// The longest time that a node accepts.
export const LONG_CALL = { timeoutMs: 30_000 }
/** @type {Cursor} */
const FIRST_PAGE = { source: 0, token: '' }

/** What the screen of one queue has read, and what the user has chosen there. */
export class Listing {
  /** @type {{errors: Tally[], counted: number, others: number, isComplete: boolean} | null} */
  summary = null
  /** @type {string | undefined} The error whose dead letters are listed. */
  error
  /** The starts of the pages up to the current one. */
  cursors = [FIRST_PAGE]
  /** @type {{letters: Letter[], next: Cursor | null} | null} */
  shown = null
  /** @type {string | null} The id of the dead letter that is open. */
  open = null
  /** @type {Map<'count' | 'page', unknown>} The errors of the last reads. */
  failures = new Map()
  /** @type {Message[]} */
  #sources = []
  #total = 0
  #dueMs = 0
  #restUntilMs = 0
  #counting = new AbortController()
  #reading = new AbortController()
  #onChange

  /**
   * @param {string} id That of the queue.
   * @param {() => void} onChange
   */
  constructor(id, onChange) {
    this.id = id
    this.#onChange = onChange
  }

  /**
   * Reads the dead letters again if that is due. `total` is their number.
   * @type {(sources: Message[], total: number) => void}
   */
  update(sources, total) {
    if (JSON.stringify(sources) !== JSON.stringify(this.#sources)) {
      this.cursors = [FIRST_PAGE]
      this.expire()
    }
    this.#sources = sources
    const isDue = total !== this.#total || performance.now() > this.#dueMs || this.failures.size > 0
    if (!isDue || performance.now() < this.#restUntilMs) return
    this.#total = total
    this.#count()
  }

  /** Makes the next update read everything again. */
  expire() {
    this.stop()
    this.#dueMs = this.#restUntilMs = 0
  }

  stop() {
    this.#counting.abort()
    this.#reading.abort()
  }

  /** @type {(error: string | undefined, cursors?: Cursor[]) => void} */
  goTo(error, cursors = [FIRST_PAGE]) {
    this.error = error
    this.cursors = cursors
    this.shown = null
    this.#read()
  }

  async #count() {
    const { signal } = this.#counting = new AbortController()
    const startMs = performance.now()
    this.#restUntilMs = Infinity
    try {
      for await (const summary of countByError(this.#sources, signal)) {
        // A complete count stays on the screen until the next one is complete.
        if (summary.isComplete || !this.summary?.isComplete) this.summary = summary
      }
      this.failures.delete('count')
      const errors = this.summary?.errors ?? []
      if (errors.some(({ error }) => error === this.error)) this.#read()
      else this.goTo(errors[0]?.error)
    } catch (error) {
      if (signal.aborted) return
      this.failures.set('count', error)
    }
    this.#dueMs = performance.now() + REFRESH_MS
    const restMs = Math.max(REST_MS_MIN, (performance.now() - startMs) * REST_FACTOR)
    this.#restUntilMs = performance.now() + restMs
    this.#onChange()
  }

  async #read() {
    this.#reading.abort()
    const { signal } = this.#reading = new AbortController()
    if (this.error === undefined) return
    try {
      const cursor = this.cursors.at(-1) ?? FIRST_PAGE
      this.shown = await readLetters(this.#sources, this.error, cursor, signal)
      this.failures.delete('page')
      // The dead letters of the last page were redriven or dropped.
      if (this.shown.letters.length === 0 && this.cursors.length > 1) {
        return this.goTo(this.error, this.cursors.slice(0, -1))
      }
    } catch (error) {
      if (signal.aborted) return
      this.failures.set('page', error)
    }
    this.#onChange()
  }
}

/**
 * Returns the filters that together select the dead letters of a queue. A single call fails if one
 * partition lacks a leader, so each of the others then needs a filter of its own.
 * @type {(group: string, offsets: Message[]) => Message[]}
 */
export const sourcesOf = (group, offsets) => offsets.some(({ error }) => error)
  ? offsets.filter(({ dead_letters }) => dead_letters > 0)
    .map(({ topic, partition }) => ({ group, topic, partition }))
  : [{ group }]

/**
 * Makes one call. Returns its records, and the cursor after them, which is null at the end.
 * @param {Message[]} sources
 * @param {Cursor} cursor
 * @param {Message} options The other fields of the request.
 * @param {AbortSignal} signal
 * @returns {Promise<{records: Message[], next: Cursor | null}>}
 */
async function list(sources, { source, token }, options, signal) {
  if (source >= sources.length) return { records: [], next: null }
  const { records, next_page_token } = await call('QueueService/ListFailedRecords',
    { ...options, filter: sources[source], page_token: token }, { signal })
  if (next_page_token) return { records, next: { source, token: next_page_token } }
  return { records, next: { source: source + 1, token: '' } }
}

/**
 * Counts all dead letters by error. After each call, yields the errors so far, the most frequent
 * one first, and the number of `others`, whose errors did not fit.
 * @param {Message[]} sources
 * @param {AbortSignal} signal
 */
async function* countByError(sources, signal) {
  /** @type {Map<string, Tally>} */
  const tallies = new Map()
  let counted = 0
  for (let cursor = /** @type {Cursor | null} */ (FIRST_PAGE); cursor;) {
    const { records, next } = await list(sources, cursor, {}, signal)
    for (const { error, first_failed_ms, failed_ms } of records) {
      const tally = tallies.get(error) ?? { error, count: 0, firstMs: Infinity, lastMs: 0 }
      tally.count++
      tally.firstMs = Math.min(tally.firstMs, first_failed_ms)
      tally.lastMs = Math.max(tally.lastMs, failed_ms)
      if (tallies.size < ERRORS_MAX) tallies.set(error, tally)
    }
    counted += records.length
    cursor = next
    const errors = [...tallies.values()].sort((a, b) => b.count - a.count)
    const others = counted - sum(errors, ({ count }) => count)
    yield { errors, counted, others, isComplete: next === null }
  }
}

/**
 * Reads a page of the dead letters with an error. `next` is null unless a further one follows.
 * @param {Message[]} sources
 * @param {string} error
 * @param {Cursor} start
 * @param {AbortSignal} signal
 */
async function readLetters(sources, error, start, signal) {
  const filters = sources.map(source => ({ ...source, error, exact_error: true }))
  /** @type {Letter[]} */
  const letters = []
  /** @type {Cursor | null} */
  let next = start
  // A response with a page token is full, by the number or the size of its records.
  do {
    const options = { with_records: true, page_size: PAGE_LETTERS - letters.length }
    const found = await list(filters, next, options, signal)
    for (const { record, ...letter } of found.records) {
      const content = record ? contentOf(record) : null
      letters.push(/** @type {Letter} */ ({ ...letter, content }))
    }
    next = found.next
  } while (next && !next.token)
  // The page after a full one can be empty.
  for (let ahead = next; ahead;) {
    const found = await list(filters, ahead, { page_size: 1 }, signal)
    if (found.records.length > 0) return { letters, next }
    ahead = found.next
  }
  return { letters, next: null }
}

/**
 * Limits a filter to the records that have failed by now. That excludes a record that fails again
 * after a redrive, so a repeated call has no further effect.
 * @param {Message} filter
 * @returns {Promise<Message>}
 */
export async function untilNow(filter) {
  // Only the cluster's own times can be compared with those of its failures.
  const { last_failed_ms } =
    await call('QueueService/DropRecords', { filter, validate_only: true }, LONG_CALL)
  return { ...filter, failed_until_ms: last_failed_ms }
}
