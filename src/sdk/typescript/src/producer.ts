/** The producer that applications see: its buffer, and the reports of its failures. */

import type { LogRecord } from '../v1/record_pb.js'
import { messageOf, OutcomeUnknownError, QuipuError } from './errors.ts'
import type { Codec, Data, ProducerRecord, RecordMetadata } from './records.ts'
import { encode, sizeOf } from './records.ts'
import type { Sender } from './sender.ts'
import type { Session } from './session.ts'

/** The size of the failed records that a producer keeps for its next report. */
const FAILED_BYTES_MAX = 32 << 20

export interface ProducerOptions {
  /** The size of the pending records from which `send` waits. The default is 32 MiB. */
  bufferBytes?: number
  /** The time without progress after which a record fails: 2 minutes by default, 4 at most. */
  deliveryTimeoutMs?: number
}

/** A record that a producer has given up. It may be stored only after an `OutcomeUnknownError`. */
export interface FailedRecord {
  /** The encoded record. A topic without a codec can send it again. */
  record: ProducerRecord<Uint8Array>
  error: Error
}

/** `flush` or `close` could not deliver some records. */
export class DeliveryError extends QuipuError {
  /** The first 32 MiB of the failed records. */
  readonly failed: FailedRecord[]
  readonly failedCount: number
  /** The number of records that are still being sent, because the signal has ended a `flush`. */
  readonly pendingCount: number

  /** @internal */
  constructor(topic: string, failed: FailedRecord[], counts: [number, number], cause: unknown) {
    const summary = `${counts[0]} of the records for ${topic} failed, and ${counts[1]} are pending`
    super(`${summary}: ${messageOf(cause)}`, { cause })
    this.failed = failed
    ;[this.failedCount, this.pendingCount] = counts
  }
}

/** The outcome of one record. It can be ignored, because `flush` and `close` report failures. */
export class Delivery {
  #outcome: RecordMetadata | Error | undefined
  #waiting: PromiseWithResolvers<RecordMetadata> | undefined

  /** Resolves when the cluster has stored the record, and rejects if the record has failed. */
  get stored(): Promise<RecordMetadata> {
    this.#waiting ??= Promise.withResolvers()
    if (this.#outcome) this.settle(this.#outcome)
    return this.#waiting.promise
  }

  /** @internal */
  settle(outcome: RecordMetadata | Error): void {
    this.#outcome = outcome
    if (outcome instanceof Error) this.#waiting?.reject(outcome)
    else this.#waiting?.resolve(outcome)
  }
}

/** The failures since the last `flush`. Flushes that overlap all report them. */
class Failures {
  readonly kept: FailedRecord[] = []
  count = 0
  bytes = 0
  /** Any other error than an unknown outcome says that none of the records is stored. */
  cause: Error | undefined

  add(record: LogRecord, error: Error): void {
    this.count++
    if (!this.cause || error instanceof OutcomeUnknownError) this.cause = error
    if (this.bytes >= FAILED_BYTES_MAX) return
    this.bytes += sizeOf(record)
    const { key, value = null, eventTimeMs } = record
    const headers = record.headers.map((it) => [it.name, it.value ?? null] as const)
    const eventTime = eventTimeMs === undefined ? undefined : new Date(Number(eventTimeMs))
    this.kept.push({ record: { key, value, headers, eventTime }, error })
  }
}

/** Sends records to one topic in batches. Each is stored once, in the order of its key. */
export class Producer<T = Data> implements AsyncDisposable {
  readonly #session: Session
  readonly #sender: Sender
  readonly #codec: Codec<unknown, T>
  readonly #bufferBytes: number
  #failures = new Failures()
  #flushes = 0
  #loggedAt = -Infinity

  /** @internal */
  constructor(session: Session, sender: Sender, codec: Codec<unknown, T>, bufferBytes: number) {
    this.#session = session
    this.#sender = sender
    this.#codec = codec
    this.#bufferBytes = bufferBytes
    session.producers.add(this)
  }

  /**
   * Adds a record to the buffer, and then waits while the buffer is full. The record is safe only
   * after `flush`, `close` or its delivery has succeeded.
   */
  async send(record: ProducerRecord<T>, options?: { partition?: number }): Promise<Delivery> {
    const delivery = new Delivery()
    this.#sender.add(encode(record, this.#codec), options?.partition, (outcome, encoded) => {
      if (outcome instanceof Error) this.#noteFailure(encoded, outcome)
      delivery.settle(outcome)
    })
    while (this.#sender.pendingBytes > this.#bufferBytes) await this.#sender.progress.wait()
    return delivery
  }

  /**
   * Waits until all earlier records are stored or have failed. The signal ends only the wait.
   *
   * @throws {DeliveryError} if records are still pending, or have failed since the last flush.
   */
  async flush({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
    this.#flushes++
    const pending = await this.#sender.flush(signal)
    const { kept, count, cause = signal?.reason } = this.#failures
    if (--this.#flushes === 0) this.#failures = new Failures()
    if (count + pending > 0) {
      throw new DeliveryError(this.#sender.topic, [...kept], [count, pending], cause)
    }
  }

  /** Like `flush`, but accepts no more records, and gives up the pending ones at the signal. */
  async close({ signal }: { signal?: AbortSignal } = {}): Promise<void> {
    await this.#sender.close(this.#session.stopped, signal)
    this.#session.producers.delete(this)
    await this.flush()
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close()
  }

  #noteFailure(record: LogRecord, error: Error): void {
    this.#failures.add(record, error)
    // If the log goes to this producer, a message for each failure would cause the next one.
    if (performance.now() - this.#loggedAt < 10_000) return
    this.#loggedAt = performance.now()
    this.#session.logger.error(
      `quipu: records for ${this.#sender.topic} have failed, and flush and close report all such ` +
        `records: ${error.message}`,
    )
  }
}
