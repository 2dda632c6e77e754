/** The calls that send and read the records of one topic. */

import type { MessageInitShape } from '@bufbuild/protobuf'

import { LogService, type ProduceRequestSchema } from '../v1/log_pb.js'
import type { LogRecord } from '../v1/record_pb.js'
import { type BatchOptions, consume, type ConsumeOptions } from './consumer.ts'
import { checked, checkOptions, InvalidArgumentError, OutcomeUnknownError } from './errors.ts'
import { formatPosition, parsePosition } from './position.ts'
import { Delivery, Producer, type ProducerOptions } from './producer.ts'
import { type FollowOptions, Reader, type ReplayOptions } from './reader.ts'
import type { Codec, ConsumerRecord, Data, ProducerRecord, RecordMetadata } from './records.ts'
import { bytesOf, decode, encode, sizeOf } from './records.ts'
import { DELIVERY_TIMEOUT_MS_MAX, type Session } from './session.ts'
import { within } from './waiting.ts'

const FETCH_LATEST = LogService.method.fetchLatest
const SEND = ['partition', 'messageId', 'signal'] as const
const FOLLOW = ['start', 'position', 'key', 'partitions', 'signal'] as const
const CONSUME = ['group', 'moreTopics', 'start', 'processingTimeoutMs', 'onGap', 'signal'] as const
const PRODUCER_EPOCH_MAX = 2 ** 15 - 1

export interface SendOptions {
  /** By default, the key selects the partition. */
  partition?: number
  /** For five minutes, a partition stores each id once, whichever client sends it. */
  messageId?: string
  /** Ends the wait. If the record may be stored, the error is an `OutcomeUnknownError`. */
  signal?: AbortSignal
}

export type Condition =
  /** No record with the key follows this position of a reader. */
  | { unchangedSince: string; ifAbsent?: never }
  /** The key has no record, or its last record is a tombstone. */
  | { ifAbsent: true; unchangedSince?: never }

export interface Latest<T = Buffer> {
  /** Undefined if the key has no record, or if its last one is a tombstone. */
  record: ConsumerRecord<T> | undefined
  /** The position for a conditional append, or for a reader of the key. */
  position: string
}

/** A topic whose values are read as `Read`, and sent as `Written`. */
export class Topic<Read = Buffer, Written = Read extends Buffer ? Data : Read> {
  readonly name: string
  readonly #session: Session
  readonly #codec: Codec<Read, Written>

  /** @internal */
  constructor(session: Session, name: string, codec: Codec<Read, Written>) {
    this.name = name
    this.#session = session
    this.#codec = codec
  }

  /** Stores a record once, and waits for it. Concurrent calls share their batches. */
  async send(record: ProducerRecord<Written>, options: SendOptions = {}): Promise<RecordMetadata> {
    checkOptions(options, ...SEND)
    const encoded = encode(record, this.#codec)
    const { partition, messageId, signal } = options
    if (messageId !== undefined) return (await this.#store([encoded], {}, options))[0]!
    const opening = this.#session.sharedSender(this.name)
    const sender = await (signal ? within(opening, Infinity, signal) : opening)
    signal?.throwIfAborted()
    const delivery = new Delivery()
    sender!.add(encoded, partition, (outcome) => delivery.settle(outcome))
    const stored = await (signal ? within(delivery.stored, Infinity, signal) : delivery.stored)
    if (stored) return stored
    const message = 'the wait has ended, and the record is still being sent'
    throw new OutcomeUnknownError(message, { cause: signal?.reason })
  }

  /**
   * Stores records with the same key atomically, if a condition holds.
   *
   * @throws {ConditionFailedError} if it does not hold, or if the node cannot verify it.
   * @throws {StalePositionError} if the history of the topic has changed.
   */
  async append(
    records: ProducerRecord<Written>[],
    options: Condition & SendOptions,
  ): Promise<RecordMetadata[]> {
    checkOptions(options, 'unchangedSince', 'ifAbsent', ...SEND)
    const { unchangedSince, ifAbsent = false } = options
    if (records.length === 0 || ifAbsent === (unchangedSince !== undefined)) {
      throw new InvalidArgumentError('append needs records, and either unchangedSince or ifAbsent')
    }
    const condition = ifAbsent ? { ifAbsent } : { unchangedSince: parsePosition(unchangedSince!) }
    const encoded = records.map((record) => encode(record, this.#codec))
    return this.#store(encoded, condition, options)
  }

  /** Returns a producer, which sends many records without waiting for each. */
  async producer(options: ProducerOptions = {}): Promise<Producer<Written>> {
    checkOptions(options, 'bufferBytes', 'deliveryTimeoutMs')
    const { bufferBytes = 32 << 20, deliveryTimeoutMs = 120_000 } = options
    checked('bufferBytes', bufferBytes, 0)
    checked('deliveryTimeoutMs', deliveryTimeoutMs, 1, DELIVERY_TIMEOUT_MS_MAX)
    const sender = await this.#session.openSender(this.name, deliveryTimeoutMs)
    return new Producer(this.#session, sender, this.#codec, bufferBytes)
  }

  /** Returns the last record of a key, among all that were acknowledged before the call. */
  async latest(
    key: Data,
    { inKeyPartition, signal }: Pick<ReplayOptions, 'inKeyPartition' | 'signal'> = {},
  ): Promise<Latest<Read>> {
    const topic = this.name
    const request = { topic, key: bytesOf('the key', key), inKeyPartition }
    const found = await this.#session.connection.call(FETCH_LATEST, request, { signal })
    const { record, partition, position } = found
    return {
      record: record && decode({ topic, partition }, record, record, this.#codec),
      position: formatPosition(position!),
    }
  }

  /** Reads stored records. The loop is complete if it ends without an error. */
  replay(options: ReplayOptions = {}): Reader<Read> {
    checkOptions(options, ...FOLLOW, 'end', 'inKeyPartition')
    const end = options.end ?? 'latest'
    return new Reader(this.#session, this.name, this.#codec, { ...options, end })
  }

  /**
   * Reads records as they are stored, and waits out outages. By default, the reader receives every
   * record that is sent after the promise has resolved.
   */
  async follow(options: FollowOptions = {}): Promise<Reader<Read>> {
    checkOptions(options, ...FOLLOW)
    const endless = { ...options, end: undefined }
    return new Reader(this.#session, this.name, this.#codec, endless).begin()
  }

  /**
   * Reads records as a member of a group. Each iteration marks the previous record as processed, so
   * a record is repeated after `break`, `return` or an exception, and committed after a stop.
   */
  consume(options: ConsumeOptions): AsyncGenerator<ConsumerRecord<Read>, void> {
    checkOptions(options, ...CONSUME)
    const single = { ...options, maxRecords: 1 }
    return consume(this.#session, this.name, this.#codec, single, (records) => records[0]!)
  }

  /** Like `consume`, but commits whole batches. A batch can mix partitions. */
  consumeBatches(options: BatchOptions): AsyncGenerator<ConsumerRecord<Read>[], void> {
    checkOptions(options, ...CONSUME, 'maxRecords', 'maxWaitMs')
    return consume(this.#session, this.name, this.#codec, options, (records) => records)
  }

  /** Stores records with a call of their own. A message id or a new epoch makes it repeatable. */
  async #store(
    records: LogRecord[],
    condition: Pick<MessageInitShape<typeof ProduceRequestSchema>, 'ifAbsent' | 'unchangedSince'>,
    { partition, messageId, signal }: SendOptions,
  ): Promise<RecordMetadata[]> {
    if (messageId === '') throw new InvalidArgumentError('a message id must not be empty')
    checked('partition', partition ?? 0, 0)
    const { connection, idleProducerIds, sendTimeoutMs: timeoutMs } = this.#session
    let producer = messageId === undefined ? idleProducerIds.pop() : undefined
    if (messageId === undefined && !producer) {
      const { producerId } = await connection.initProducer({}, { signal })
      producer = { producerId, producerEpoch: 0 }
    }
    try {
      const bytes = records.reduce((sum, record) => sum + sizeOf(record), 0)
      const { positions, baseOffset } = await connection.call(
        LogService.method.produce,
        { topic: this.name, partition, messageId, producer, batch: { records }, ...condition },
        { signal, timeoutMs, bytes, isRepeatable: true },
      )
      return records.map((_, index) => ({
        partition: positions[index]?.partition ?? partition!,
        offset: Number(positions[index]?.offset ?? baseOffset + BigInt(index)),
      }))
    } finally {
      if (producer && producer.producerEpoch < PRODUCER_EPOCH_MAX) {
        idleProducerIds.push({ ...producer, producerEpoch: producer.producerEpoch + 1 })
      }
    }
  }
}
