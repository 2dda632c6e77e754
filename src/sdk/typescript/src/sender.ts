/**
 * Stores the records of one topic in batches, each exactly once.
 *
 * A partition has at most one call in flight. Records that are added meanwhile form its next batch,
 * so batches grow with the load, and no record waits for a timer.
 */

import { LogService } from '../v1/log_pb.js'
import type { LogRecord } from '../v1/record_pb.js'
import { type Connection, type Layout, STOP_TIMEOUT_MS } from './connection.ts'
import { checked, reasonOf } from './errors.ts'
import { ClosedError, NotFoundError, OutcomeUnknownError, UnavailableError } from './errors.ts'
import { hashKey, type RecordMetadata, sizeOf } from './records.ts'
import { Changes, sleep } from './waiting.ts'
import type { Window } from './window.ts'

const BATCH_BYTES_MAX = 1 << 20
const REFRESH_MS = 10_000
/** The reasons for which a part of a refused batch may be accepted. */
const REASONS_TO_SPLIT = ['BATCH_TOO_LARGE', 'KEY_REQUIRED', 'RECORD_TOO_LARGE']
/** The partition has forgotten an idle producer, or lacks its last batches after a failover. */
const REASONS_TO_FENCE = ['UNKNOWN_PRODUCER_ID', 'OUT_OF_ORDER_SEQUENCE']

export type OnOutcome = (outcome: RecordMetadata | Error, record: LogRecord) => void

interface Entry {
  record: LogRecord
  bytes: number
  addedAt: number
  /** The topic for which the partition was chosen. */
  layout: Layout
  onOutcome: OnOutcome
}

/** The records of one partition. */
interface Lane {
  partition: number
  waiting: Entry[]
  waitingBytes: number
  /** The number of records that have ever been added, and of those that have an outcome. */
  added: number
  finished: number
  sequence: { producerId: bigint; producerEpoch: number; baseSequence: number }
  /** True if a batch with the present sequence number may still arrive at the partition. */
  needsFence: boolean
}

export class Sender {
  readonly topic: string
  readonly #connection: Connection
  readonly #window: Window
  readonly #timeoutMs: number
  readonly #producerId: bigint
  readonly #lanes = new Map<number, Lane>()
  readonly #abandon = new AbortController()
  readonly #refreshing: NodeJS.Timeout
  /** Is notified whenever records have their outcome. */
  readonly progress = new Changes()
  #layout: Layout
  #keyless: number
  #storedAt = 0
  #isClosed = false
  pendingBytes = 0

  static async open(
    connection: Connection,
    window: Window,
    topic: string,
    timeoutMs: number,
  ): Promise<Sender> {
    const layout = await connection.layoutOf(topic)
    const { producerId } = await connection.initProducer({})
    return new Sender(connection, window, topic, timeoutMs, layout, producerId)
  }

  private constructor(
    connection: Connection,
    window: Window,
    topic: string,
    timeoutMs: number,
    layout: Layout,
    producerId: bigint,
  ) {
    this.topic = topic
    this.#connection = connection
    this.#window = window
    this.#timeoutMs = timeoutMs
    this.#producerId = producerId
    this.#layout = layout
    this.#keyless = Math.floor(Math.random() * layout.count)
    // If the cause of an error lasts, the batches fail, too, and report it.
    const refresh = (): void => void this.#refresh(1_000).catch(() => {})
    this.#refreshing = setInterval(refresh, REFRESH_MS).unref()
  }

  add(record: LogRecord, partition: number | undefined, onOutcome: OnOutcome): void {
    if (this.#isClosed) throw new ClosedError('the producer or its client is closed')
    const lane = this.#lane(checked('partition', partition ?? this.#place(record), 0))
    const bytes = sizeOf(record)
    const layout = this.#layout
    lane.waiting.push({ record, bytes, addedAt: performance.now(), layout, onOutcome })
    lane.waitingBytes += bytes
    this.pendingBytes += bytes
    if (lane.added++ === lane.finished) void this.#drain(lane)
  }

  /** Waits until the records added so far have an outcome. Returns how many of them have none. */
  async flush(signal?: AbortSignal): Promise<number> {
    const goals = [...this.#lanes.values()].map((lane) => ({ lane, added: lane.added }))
    for (const { lane, added } of goals) {
      while (lane.finished < added && !signal?.aborted) await this.progress.wait(Infinity, signal)
    }
    return goals.reduce((sum, { lane, added }) => sum + Math.max(added - lane.finished, 0), 0)
  }

  /** Gives up the pending records at `signal`, or once they stall after `stopped`. */
  async close(stopped: AbortSignal, signal?: AbortSignal): Promise<void> {
    this.#isClosed = true
    clearInterval(this.#refreshing)
    const closedAt = performance.now()
    while (this.pendingBytes > 0) {
      const hasStalled = performance.now() - Math.max(closedAt, this.#storedAt) > STOP_TIMEOUT_MS
      if (signal?.aborted || (stopped.aborted && hasStalled)) {
        this.#abandon.abort(new UnavailableError('the producer was closed before it could send'))
      }
      await this.progress.wait(100)
    }
  }

  #place({ key }: LogRecord): number {
    if (key) return hashKey(key as Buffer) % this.#layout.count
    // Records without a key fill one batch, and then move on to the next partition.
    const bytes = this.#lanes.get(this.#keyless)?.waitingBytes
    if (!bytes || bytes >= BATCH_BYTES_MAX / 2) this.#keyless++
    return (this.#keyless %= this.#layout.count)
  }

  #lane(partition: number): Lane {
    return this.#lanes.getOrInsertComputed(partition, () => ({
      partition,
      waiting: [],
      waitingBytes: 0,
      added: 0,
      finished: 0,
      sequence: { producerId: this.#producerId, producerEpoch: 0, baseSequence: 0 },
      needsFence: false,
    }))
  }

  async #drain(lane: Lane): Promise<void> {
    let batch: Entry[] = []
    const take = (bytesMax: number): number => {
      const [count, bytes] = measureBatch(lane.waiting, Math.min(bytesMax, BATCH_BYTES_MAX))
      batch = lane.waiting.splice(0, count)
      lane.waitingBytes -= bytes
      return bytes
    }
    while (lane.finished < lane.added) {
      using _room = await this.#window.admit(take, this.#abandon.signal)
      await this.#storeOrSplit(lane, batch)
      lane.finished += batch.length
      this.progress.notify()
    }
  }

  async #storeOrSplit(lane: Lane, batch: Entry[]): Promise<void> {
    let outcome: number | Error
    try {
      outcome = await this.#store(lane, batch)
    } catch (error) {
      const isRefused =
        REASONS_TO_SPLIT.includes(reasonOf(error)) && !(error instanceof OutcomeUnknownError)
      if (isRefused && batch.length > 1) {
        // One invalid record must not fail the others.
        await this.#storeOrSplit(lane, batch.slice(0, batch.length >> 1))
        return this.#storeOrSplit(lane, batch.slice(batch.length >> 1))
      }
      lane.needsFence ||= !isRefused
      outcome = error as Error
    }
    const { partition } = lane
    for (const [index, { record, bytes, onOutcome }] of batch.entries()) {
      this.pendingBytes -= bytes
      onOutcome(outcome instanceof Error ? outcome : { partition, offset: outcome + index }, record)
    }
  }

  /** Stores a batch, and returns the offset of its first record. */
  async #store(lane: Lane, batch: Entry[]): Promise<number> {
    let { layout } = batch[0]!
    // Waiting behind other records does not count, unless this partition is failing.
    const since = Math.max(batch.at(-1)!.addedAt, lane.needsFence ? 0 : this.#storedAt)
    const timeLeft = (): number => since + this.#timeoutMs - performance.now()
    const place = { topic: this.topic, partition: lane.partition }
    const records = batch.map((entry) => entry.record)
    const bytes = batch.reduce((sum, entry) => sum + entry.bytes, 0)
    for (;;) {
      if (lane.needsFence) await this.#fence(lane, timeLeft())
      try {
        const { baseOffset } = await this.#connection.call(
          LogService.method.produce,
          { ...place, topicId: layout.id, producer: { ...lane.sequence }, batch: { records } },
          { signal: this.#abandon.signal, timeoutMs: timeLeft(), isRepeatable: true, bytes },
        )
        lane.sequence.baseSequence = (lane.sequence.baseSequence + batch.length) % 2 ** 31
        this.#storedAt = performance.now()
        return Number(baseOffset)
      } catch (error) {
        if (reasonOf(error) === 'UNKNOWN_TOPIC_ID') layout = await this.#move(layout, timeLeft())
        // The partition would know this batch if an earlier attempt had stored it.
        else if (REASONS_TO_FENCE.includes(reasonOf(error))) lane.needsFence = true
        else throw error
      }
    }
  }

  /** Begins a new epoch, so that a batch that was given up cannot arrive after later ones. */
  async #fence(lane: Lane, timeoutMs: number): Promise<void> {
    const { producerId, producerEpoch, nextSequence } = await this.#connection.initProducer(
      { topic: this.topic, partition: lane.partition, producerId: lane.sequence.producerId },
      { signal: this.#abandon.signal, timeoutMs },
    )
    lane.sequence = { producerId, producerEpoch, baseSequence: nextSequence }
    lane.needsFence = false
  }

  /** Returns the layout of a topic that was created again, unless that would misplace keys. */
  async #move(former: Layout, timeoutMs: number): Promise<Layout> {
    const layout = await this.#refresh(timeoutMs)
    // The node may not know the new topic yet.
    if (layout.id === former.id) await sleep(100)
    if (layout.count === former.count) return layout
    throw new NotFoundError(
      `${this.topic} was created again with another number of partitions: send the record again`,
      { reason: 'UNKNOWN_TOPIC_ID' },
    )
  }

  async #refresh(timeoutMs: number): Promise<Layout> {
    const options = { signal: this.#abandon.signal, timeoutMs }
    return (this.#layout = await this.#connection.layoutOf(this.topic, options))
  }
}

/** Returns the number and the size of the entries for the next batch. It has at least one. */
function measureBatch(waiting: Entry[], bytesMax: number): [count: number, bytes: number] {
  let count = 0
  let bytes = 0
  for (const entry of waiting) {
    const fits = bytes + entry.bytes <= bytesMax && entry.layout.id === waiting[0]!.layout.id
    if (count > 0 && !fits) break
    count++
    bytes += entry.bytes
  }
  return [count, bytes]
}
