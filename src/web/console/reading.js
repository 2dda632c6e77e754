// The records that an address selects: the page of them that is shown, and what lies around it.
//
// A live page keeps no connection open. Whenever the topic's ends have moved, it reads backwards
// from them. So it shows the newest records at any rate, and needs no repair after a pause.

import { call, CallError, isTemporary, messageOf } from './calls.js'
import { parseTime } from './input.js'
import { emptyPage, joinPages, readPage } from './paging.js'
import { clamp, isIn, parsePosition, positionText } from './position.js'
import { between, count, some, sum } from './text.js'
import { idOf, toBytes } from './values.js'

/**
 * @import { Part, Query } from './paging.js'
 * @import { Position, Range } from './position.js'
 *
 * @typedef {object} Partition The offsets are absent if no leader has answered.
 * @property {number} index
 * @property {number} [log_start_offset]
 * @property {number} [high_watermark]
 * @property {Range[]} skips
 *
 * @typedef {{name: string, id: string, partitions: Partition[]}} Topic
 *
 * @typedef {object} Options The parameters of an address.
 * @property {string} [key]
 * @property {string} [contains]
 * @property {string} [filter]
 * @property {string} [partition] An index, or `key` for the partitions of the key's hash.
 * @property {string} [from] The start of all pages.
 * @property {string} [before] The position at which this page ends.
 * @property {string} [after] The position at which this page begins.
 *
 * @typedef {{kind: 'newest' | 'earliest'}
 *   | {kind: 'invalid', message: string}
 *   | {kind: 'offset', offset: number}
 *   | {kind: 'position', position: Position}
 *   | {kind: 'age' | 'time', ms: number, isEventTime: boolean, text: string}} Start
 */

/** @type {Record<string, number>} */
const AGES = { s: 1e3, m: 6e4, h: 36e5, d: 864e5 }
const LISTED_PARTITIONS_MAX = 1000

/**
 * Parses the parameter `from`. The `text` of an age or a time lacks the name of the clock.
 * @returns {Start}
 */
export function parseStart(from = '') {
  if (from === '') return { kind: 'newest' }
  if (from === 'earliest') return { kind: 'earliest' }
  if (/^\d+$/.test(from)) return { kind: 'offset', offset: Number(from) }
  const position = parsePosition(from)
  if (position) return { kind: 'position', position }
  const text = from.replace(/^(event|append):/, '')
  const isEventTime = from.startsWith('event:')
  const age = /^\d+[smhd]$/.test(text) && parseInt(text) * (AGES[text.slice(-1)] ?? NaN)
  if (age) return { kind: 'age', ms: Date.now() - age, isEventTime, text }
  try {
    return { kind: 'time', ms: parseTime(text).getTime(), isEventTime, text }
  } catch (error) {
    const advice = /^\d{4}-/.test(text)
      ? messageOf(error)
      : 'Use earliest, an offset, an age like 15m, a time or a position.'
    return { kind: 'invalid', message: `Invalid start “${from}”. ${advice}` }
  }
}

export class Reading {
  page = emptyPage()
  /** False until the first page is complete. */
  isLoaded = false
  /** The number of offsets that the search for the first page has examined. */
  examined = 0
  /** @type {unknown} The reason why there is no page. */
  failure = null
  isPaused = false
  /** True while a live page has taken longer than an update to read the new records. */
  isBehind = false
  /** The number of offsets that have passed a live page without being shown. */
  missed = 0
  /** The number of records that were deleted while they were shown. */
  deleted = 0
  /** @type {string | null} The id of the record that is open. */
  open = null
  /** @type {Set<number> | null} The partitions to read, or null for all. */
  selected = null
  /** @type {Map<number, number>} The offsets that `from` stands for. */
  #starts = new Map()
  /** @type {number[]} The partitions that had no leader when the page was read. */
  #omitted = []
  /** @type {Map<number, unknown>} The errors of that read, which new records do not resolve. */
  #loadFailures = new Map()
  #needsLoad = true
  /** @type {AbortController | null} */
  #job = null
  #onChange

  /**
   * @param {Topic} topic
   * @param {Options} options
   * @param {() => void} onChange
   */
  constructor(topic, options, onChange) {
    this.topic = topic
    this.options = options
    this.#onChange = onChange
    const { key, contains, filter, partition, before, after } = options
    /** @type {Query['search']} */
    this.search = Object.fromEntries(Object.entries({ key, contains, filter })
      .filter(([, value]) => value))
    this.start = parseStart(options.from)
    this.isNewestFirst = this.start.kind === 'newest' || this.start.kind === 'age'
    this.isLive = this.isNewestFirst && !before && !after
    if (partition && partition !== 'key') this.selected = new Set([Number(partition)])
    if (partition && this.start.kind === 'offset') {
      this.open = idOf({ topic: topic.name, partition: Number(partition), ...this.start })
    }
  }

  get isSearch() {
    return Object.keys(this.search).length > 0
  }

  /** An open record stops a live page, so that the record stays where it is. */
  get isFollowing() {
    return this.isLive && !this.isPaused && !this.page.records.some(it => idOf(it) === this.open)
  }

  get #partitions() {
    return this.topic.partitions.filter(({ index }) => this.selected?.has(index) ?? true)
  }

  get leaderless() {
    return this.#partitions.filter(it => it.high_watermark === undefined).map(({ index }) => index)
  }

  /** @returns {Part[]} The offsets of all pages together. */
  get parts() {
    return this.#partitions.flatMap(({ index, log_start_offset = 0, high_watermark, skips }) => {
      if (high_watermark === undefined) return []
      const start = Math.max(log_start_offset, this.#starts.get(index) ?? 0)
      return { partition: index, start, end: Math.max(start, high_watermark), skips }
    })
  }

  /**
   * Returns the page's range in a partition. All records of a partition that the page does not know
   * count as newer.
   * @param {Part} part
   */
  #covered(part) {
    const { start, end } = this.page.covered.get(part.partition) ?? { start: 0, end: 0 }
    return { start: Math.max(start, part.start), end: Math.max(end, part.start) }
  }

  /** The number of offsets before the page. Compaction and aborts leave some without a record. */
  get older() {
    return sum(this.parts, part => between(part.start, this.#covered(part).start, part.skips))
  }

  /** The number of offsets after the page. */
  get newer() {
    return sum(this.parts, part => between(this.#covered(part).end, part.end, part.skips))
  }

  /**
   * Returns the position at one end of the page.
   * @param {'start' | 'end'} side
   */
  position(side) {
    // A partition without a leader keeps its place, in case it returns on another page.
    const offsets = new Map(this.#cursor()?.offsets)
    for (const [partition, range] of this.page.covered) offsets.set(partition, range[side])
    return positionText({ offsets, topicId: this.topic.id })
  }

  #cursor() {
    return parsePosition(this.options.before || this.options.after || '')
  }

  /**
   * Takes note of the topic's present state, and reads whatever the page lacks. The promise
   * resolves when that is done, and never rejects.
   * @param {Topic} topic
   */
  async update(topic = this.topic) {
    const known = this.leaderless
    const hasGrown = topic.partitions.length > this.topic.partitions.length
    if (hasGrown && this.options.partition === 'key') {
      // The key can have another partition now.
      this.stop()
      this.#needsLoad = true
    }
    this.topic = topic
    const { leaderless } = this
    this.#removeDeleted()
    // A request to a partition without a leader would delay the others until it times out.
    if (leaderless.some(index => !known.includes(index))) this.stop()
    if (this.#omitted.some(index => !leaderless.includes(index))) this.#needsLoad = true
    this.isBehind = this.#job !== null
    if (this.#job || (this.isLoaded && this.isLive && !this.isFollowing)) return
    if (!this.#needsLoad && !(this.isLoaded && this.isLive && this.newer > 0)) return
    const { signal } = this.#job = new AbortController()
    try {
      const query = { topic, search: this.search, signal }
      await (this.#needsLoad ? this.#load(query) : this.#advance(query))
      this.failure = null
    } catch (error) {
      if (signal.aborted) return
      this.failure = error
      this.#needsLoad = isTemporary(error)
    }
    this.#job = null
    this.isBehind = false
    this.#onChange()
  }

  /** Ends the requests. The next update repeats them. */
  stop() {
    this.#job?.abort()
    this.#job = null
  }

  #removeDeleted() {
    const records = this.page.records.filter(({ partition, offset }) => {
      const { log_start_offset = 0, skips = [] } = this.topic.partitions[partition] ?? {}
      return offset >= log_start_offset && !skips.some(skip => isIn(offset, skip))
    })
    this.deleted += this.page.records.length - records.length
    this.page.records = records
  }

  /** @param {Query} query */
  async #load(query) {
    const { before, after, partition } = this.options
    const cursor = this.#cursor()
    this.#check(cursor)
    if (partition === 'key') this.selected = await partitionsOfKey(query)
    const omitted = this.leaderless
    this.#starts = await this.#findStarts(query)
    const parts = this.parts.filter(part => !omitted.includes(part.partition)).map(part => {
      const offset = clamp(cursor?.offsets.get(part.partition) ?? 0, part)
      return before ? { ...part, end: offset } : { ...part, start: offset }
    })
    const isBackward = Boolean(before) || (this.isNewestFirst && !after)
    const page = await readPage(query, parts, isBackward, (page, examined) => {
      if (this.isLoaded || query.signal.aborted) return
      this.page = { ...page }
      this.examined = examined
      this.#onChange()
    })
    if (this.isLoaded && this.isLive && !this.isFollowing) return
    this.page = page
    this.isLoaded = true
    this.#omitted = omitted
    this.#loadFailures = page.failures
    this.#needsLoad = [...page.failures.values()].some(isTemporary)
  }

  /** @param {Position | null} cursor */
  #check(cursor) {
    const { before, after, partition, key } = this.options
    /** @param {string} message */
    const refusal = message => new CallError('invalid_argument', message)
    if (this.start.kind === 'invalid') throw refusal(this.start.message)
    if ((before || after) && !cursor) throw refusal('The address has an invalid position.')
    for (const position of [cursor, this.start.kind === 'position' && this.start.position]) {
      if (position && position.topicId && position.topicId !== this.topic.id) {
        throw refusal('This page belongs to a deleted topic that had the same name.')
      }
    }
    if (partition === 'key' && !key) throw refusal('Enter a key to read only its partition.')
    if (this.#partitions.length === 0) throw refusal(`The topic has no partition ${partition}.`)
  }

  /**
   * @param {Query} query
   * @returns {Promise<Map<number, number>>}
   */
  async #findStarts({ topic, signal }) {
    const { start } = this
    const indexes = this.parts.map(({ partition }) => partition)
    if (start.kind === 'position') return start.position.offsets
    if (start.kind === 'offset') return new Map(indexes.map(index => [index, start.offset]))
    const starts = new Map()
    if (start.kind !== 'age' && start.kind !== 'time') return starts
    const clock = start.isEventTime ? 'event_time_ms' : 'append_time_ms'
    const spec = { [clock]: start.ms, allow_future_time: true }
    while (indexes.length > 0) {
      const partitions = indexes.splice(0, LISTED_PARTITIONS_MAX)
      const { offsets } = await call('LogService/ListOffsets',
        { topic: topic.name, topic_id: topic.id, partitions, spec }, { signal })
      for (const { partition, offset } of offsets) starts.set(partition, offset)
    }
    return starts
  }

  /** @param {Query} query */
  async #advance(query) {
    const parts = this.parts.map(part => ({ ...part, start: this.#covered(part).end }))
      .filter(({ start, end }) => start < end)
    const newer = await readPage(query, parts, true)
    // The user has paused the page, or opened a record, during the read.
    if (!this.isFollowing) return
    const page = joinPages(this.page, newer)
    this.missed += sum(parts, ({ partition, start, skips }) =>
      between(start, page.covered.get(partition)?.start ?? start, skips))
    this.deleted = 0
    this.page = { ...page, failures: new Map([...this.#loadFailures, ...page.failures]) }
  }

  /** True if the page may lack records that are neither older nor newer. */
  get hasHoles() {
    const { failures, hasUnreadable } = this.page
    return this.leaderless.length + this.#held.length + failures.size > 0 || hasUnreadable
  }

  /** The partitions that end at an open transaction. */
  get #held() {
    return this.parts.filter(({ partition, end }) => this.page.heldBack.get(partition) === end)
      .map(({ partition }) => partition)
  }

  /** Returns the reasons why the page lacks records, other than its size. */
  get notes() {
    const { page, start, leaderless } = this
    const notes = []
    if (leaderless.length > 0) {
      notes.push(`The page can lack records of ${named(leaderless)}, where no leader answers.`)
    }
    if (this.#held.length > 0) {
      notes.push(`An open transaction holds back records of ${named(this.#held)}.`)
    }
    if (page.hasUnreadable) {
      notes.push('The filter has skipped values that are not JSON or take too many steps.')
    }
    if (this.deleted > 0) {
      notes.push(`The topic no longer has ${some(this.deleted, 'record')} that this page showed.`)
    }
    const [only, second] = this.#partitions
    if (only?.high_watermark === undefined || second || start.kind !== 'offset') return notes
    const skip = only.skips.find(skip => isIn(start.offset, skip))
    if (start.offset < (only.log_start_offset ?? 0)) {
      notes.push(`The records before offset ${count(only.log_start_offset)} are deleted.`)
    } else if (start.offset >= only.high_watermark) {
      notes.push(`The partition ends before offset ${count(only.high_watermark)}.`)
    } else if (skip) {
      notes.push(`After a possible loss, the partition continues at offset ${count(skip.end)}.`)
    }
    return notes
  }

  /** Returns the errors, each of them once. */
  get errors() {
    const byMessage = Map.groupBy(this.page.failures, ([, error]) => messageOf(error))
    const errors = [...byMessage].map(([message, failures]) => failures.length === this.parts.length
      ? message
      : `The page lacks records of ${named(failures.map(([index]) => index))}: ${message}`)
    return this.failure ? [messageOf(this.failure), ...errors] : errors
  }
}

/**
 * Returns a text like `partitions 1, 4`.
 * @param {number[]} partitions
 */
export function named(partitions) {
  if (partitions.length > 10) return some(partitions.length, 'partition')
  const list = partitions.toSorted((a, b) => a - b).join(', ')
  return `${partitions.length === 1 ? 'partition' : 'partitions'} ${list}`
}

/**
 * Returns the partition in which the hash places the key, and those in which it did so before
 * partitions were added.
 * @param {Query} query
 */
async function partitionsOfKey({ topic, search: { key = '' }, signal }) {
  const { position } = await call('LogService/FetchLatest',
    { topic: topic.name, key: toBytes(key).toBase64(), in_key_partition: true }, { signal })
  return new Set(Object.keys(position.offsets).map(Number))
}
