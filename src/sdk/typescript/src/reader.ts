/** Reads a topic without a group. After a broken stream, it continues at its position. */

import { clone, create } from '@bufbuild/protobuf'

import { type Assignment, type ConsumeAssign, ConsumeAssignSchema } from '../v1/log_pb.js'
import { type ConsumeData, type ConsumeGap, type ConsumeResponse } from '../v1/log_pb.js'
import { LogService, type Position, PositionSchema } from '../v1/log_pb.js'
import { checked, ClosedError, InvalidArgumentError, NotFoundError } from './errors.ts'
import { formatPosition, parsePosition, type Place, specOf } from './position.ts'
import { bytesOf, type Codec, type ConsumerRecord, type Data } from './records.ts'
import { decode, describeGap, gapOf } from './records.ts'
import type { Session } from './session.ts'
import { either } from './waiting.ts'

export interface FollowOptions {
  /** The first record of each partition: `earliest` for `replay`, and `latest` for `follow`. */
  start?: Place
  /** Continues after the position of an earlier reader, in place of `start`. */
  position?: string
  /** Selects the records with this key. */
  key?: Data
  /** The default is all partitions. */
  partitions?: number[]
  /** Ends the loop of `follow`. That of `replay` throws the reason, because it is incomplete. */
  signal?: AbortSignal
}

export interface ReplayOptions extends FollowOptions {
  /** Exclusive. The default is `latest`: the end of all records stored before the loop begins. */
  end?: Place
  /**
   * With `key`, reads only the partitions in which the key's hash places it. That is faster, but
   * misses records whose producers have chosen the partition.
   */
  inKeyPartition?: boolean
}

export interface Batch<T> {
  /** Records of one partition. Empty if the batch only says that the reader has caught up. */
  records: ConsumerRecord<T>[]
  /** The position after these records. */
  position: string
  /** True if the reader knows of no further record in any partition. */
  isCaughtUp: boolean
}

/** The records of a topic. After `break`, another loop continues with the next record. */
export class Reader<T = Buffer> implements AsyncIterable<ConsumerRecord<T>> {
  readonly #session: Session
  readonly #codec: Codec<T, never>
  readonly #request: ConsumeAssign
  readonly #signal: AbortSignal | undefined
  readonly #stopped: AbortSignal
  readonly #position: Position
  /** The end or the high watermark of each partition. Empty before the first response. */
  readonly #ends = new Map<number, bigint>()

  /** @internal */
  constructor(session: Session, topic: string, codec: Codec<T, never>, options: ReplayOptions) {
    const { start, position, end, key, partitions = [], signal } = options
    if (start !== undefined && position !== undefined) {
      throw new InvalidArgumentError('give a reader either start or position')
    }
    this.#session = session
    this.#codec = codec
    this.#signal = signal
    this.#stopped = either(session.stopped, signal)
    this.#position = parsePosition(position ?? '')
    const first = start ?? (end === undefined ? 'latest' : 'earliest')
    this.#request = create(ConsumeAssignSchema, {
      topic,
      start: position === undefined ? specOf(first) : undefined,
      position: position === undefined ? undefined : parsePosition(position),
      end: end === undefined ? undefined : specOf(end),
      inKeyPartition: options.inKeyPartition,
      key: key === undefined ? undefined : bytesOf('the key', key),
      partitions: partitions.map((index) => ({ partition: checked('a partition', index, 0) })),
    })
  }

  /** The position after the returned records. Inside the loop, it includes the current one. */
  get position(): string {
    return formatPosition(this.#position)
  }

  async *[Symbol.asyncIterator](): AsyncGenerator<ConsumerRecord<T>, void> {
    for await (const data of this.#messages()) {
      for (const stored of data?.records ?? []) {
        if (this.#stopped.aborted) return this.#throwIfIncomplete()
        const record = decode(data!, stored, stored, this.#codec)
        const isLast = stored === data!.records.at(-1)
        this.#position.offsets[record.partition] = isLast ? data!.nextOffset : stored.offset + 1n
        yield record
      }
    }
  }

  /** Returns the records as they arrive, with the moments at which a projection should commit. */
  async *batches(): AsyncGenerator<Batch<T>, void> {
    let wasCaughtUp = false
    for await (const data of this.#messages()) {
      const records = data?.records.map((it) => decode(data, it, it, this.#codec)) ?? []
      if (data) this.#position.offsets[data.partition] = data.nextOffset
      const isCaughtUp = this.#unfinished().length === 0
      const isNews = records.length > 0 || (isCaughtUp && !wasCaughtUp)
      if (isNews) yield { records, position: this.position, isCaughtUp }
      if (isNews) wasCaughtUp = isCaughtUp
    }
  }

  /** @internal Fixes the offsets at which the reader begins. */
  async begin(): Promise<this> {
    for await (const _ of this.#messages()) break
    return this
  }

  /** Yields each message with records, and undefined for any other. */
  async *#messages(): AsyncGenerator<ConsumeData | undefined, void> {
    const { connection } = this.#session
    connection.closed.throwIfAborted()
    const retries = connection.retries(`reading ${this.#request.topic}`)
    let activeAt = performance.now()
    while (!this.#stopped.aborted) {
      const assign = this.#nextRequest()
      if (!assign) return
      try {
        const stream = await connection.stream(LogService.method.consume, this.#stopped)
        stream.send({ message: { case: 'assign', value: assign } })
        for await (const response of stream) {
          if (this.#stopped.aborted) return this.#throwIfIncomplete()
          yield this.#note(response)
          activeAt = performance.now()
          retries.reset()
        }
        if (assign.end) return
      } catch (error) {
        if (this.#stopped.aborted) break
        if (!retries.allows(error)) throw error
        const isLate = performance.now() - activeAt > connection.settings.timeoutMs
        if (isLate && (assign.end || this.#ends.size === 0)) throw retries.timedOut(error)
        await retries.pause(error, this.#stopped)
      }
    }
    this.#throwIfIncomplete()
  }

  #throwIfIncomplete(): void {
    if (!this.#request.end) return
    this.#signal?.throwIfAborted()
    throw new ClosedError('the client has stopped before the end of the replay')
  }

  /** Returns undefined if nothing is left to read. */
  #nextRequest(): ConsumeAssign | undefined {
    if (this.#ends.size === 0) return this.#request
    // A follower lists no partitions, so that it also reads those that were added meanwhile.
    const rest = this.#unfinished().map(([partition, value]) => ({
      partition,
      end: { spec: { case: 'offset' as const, value } },
    }))
    const { topic, key, end, partitions } = this.#request
    if (end && rest.length === 0) return undefined
    return create(ConsumeAssignSchema, {
      ...{ topic, key, end, partitions: end ? rest : partitions },
      position: clone(PositionSchema, this.#position),
      // For a reader that began at a position, any gap in its history is an error.
      allowGaps: !this.#request.position,
    })
  }

  #unfinished(): [partition: number, end: bigint][] {
    return [...this.#ends].filter(([partition, end]) => this.#position.offsets[partition]! < end)
  }

  #note({ message }: ConsumeResponse): ConsumeData | undefined {
    if (message.case === 'assigned') {
      message.value.assignments.forEach((it) => this.#assign(it))
      if (message.value.warning) this.#session.logger.warn(`quipu: ${message.value.warning}`)
    }
    if (message.case === 'gap') this.#passGap(message.value)
    if (message.case !== 'data') return undefined
    const data = message.value
    if (!this.#request.end) this.#ends.set(data.partition, data.highWatermark)
    if (data.records.length > 0) return data
    this.#position.offsets[data.partition] = data.nextOffset
    return undefined
  }

  #assign({ topicId, partition, readingSinceMs, nextOffset, ...ends }: Assignment): void {
    Object.assign(this.#position, { topicId, readingSinceMs, key: this.#request.key })
    this.#position.offsets[partition] = nextOffset
    this.#ends.set(partition, ends.endOffset ?? ends.highWatermark)
  }

  #passGap(message: ConsumeGap): void {
    const gap = gapOf(this.#request.topic, Number(message.assignmentId), message)
    if (!gap.isSkip) throw new NotFoundError(describeGap(gap), { reason: 'OFFSET_OUT_OF_RANGE' })
    this.#session.logger.warn(`quipu: ${describeGap(gap)}`)
    this.#position.includesLostRecords ||= gap.followsLostRecords
    this.#position.offsets[gap.partition] = message.toOffset
  }
}
