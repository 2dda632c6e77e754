/**
 * A member of a consumer group. The files in `proto/transcripts` specify its behavior.
 *
 * The node paces the member by its commits, so the buffer holds about a second of work. If the
 * stream breaks, the next one continues after the last record that the application has taken.
 */

import { create } from '@bufbuild/protobuf'

import type { Assignment, ConsumeJoin, ConsumeJoined, ConsumeResponse } from '../v1/log_pb.js'
import type { ConsumeRequestSchema, ConsumeResponseSchema } from '../v1/log_pb.js'
import { LogService, LostReason, ResumePositionSchema } from '../v1/log_pb.js'
import type { StoredRecord } from '../v1/record_pb.js'
import type { Stream } from './channel.ts'
import { type Connection, STOP_TIMEOUT_MS } from './connection.ts'
import { messageOf, NotFoundError, reasonOf, UnavailableError } from './errors.ts'
import { type Gap, gapOf } from './records.ts'
import { Changes, within } from './waiting.ts'

const TICK_MS = 100
/** Lets the node notice a processing timeout first, because it then reassigns the partitions. */
const HANG_GRACE_MS = 1_000
/** The time after a join for which a member that leaves waits for its partitions, to commit. */
const RESUME_WAIT_MS = 3_000

type ConsumeStream = Stream<typeof ConsumeRequestSchema, typeof ConsumeResponseSchema>

/** An assigned partition. Each of its offsets is exclusive, and at most the one before it. */
interface Partition {
  assignment: Assignment
  taken: bigint
  processed: bigint
  /** The last commit on the present stream. */
  committed: bigint
  isRevoked?: boolean
  hasProgress?: boolean
}

/** A message of the node. The application has taken its records before `next`. */
interface Chunk {
  partition: Partition
  records: StoredRecord[]
  next: number
  nextOffset: bigint
  gap?: Gap
}

export class Member implements AsyncDisposable {
  /** Is notified when `take` may have a new result. */
  readonly changes = new Changes()
  readonly #connection: Connection
  readonly #join: ConsumeJoin
  /** Is aborted when a member that leaves no longer tries to commit. */
  readonly #ending = new AbortController()
  readonly #running: Promise<void>
  readonly #timer = setInterval(() => this.#tick(), TICK_MS)
  #stream: ConsumeStream | undefined
  #joined: ConsumeJoined | undefined
  #failure: unknown
  /** The partitions of the open stream by assignment id, and those that the next may resume. */
  readonly #assigned = new Map<bigint, Partition>()
  readonly #former = new Map<string, Partition>()
  readonly #inHand = new Set<Partition>()
  #buffer: Chunk[] = []
  #hasTakenChunk = false
  #heardAt = 0
  #tickedAt = performance.now()
  #joinedAt = Infinity
  #isLeaving = false
  #hasSentLeave = false
  /** Undefined while the application waits. */
  #busySince: number | undefined
  /** True from a processing timeout until the application asks for more. */
  #isHanging = false

  constructor(connection: Connection, join: ConsumeJoin) {
    this.#connection = connection
    this.#join = join
    this.#running = this.#stayInGroup()
      .catch((error: unknown) => void (this.#failure = error))
      .finally(() => {
        clearInterval(this.#timer)
        this.changes.notify()
      })
  }

  get bufferedRecords(): number {
    return this.#buffer.reduce((sum, chunk) => sum + chunk.records.length - chunk.next, 0)
  }

  /** Notes that the application has processed all that it has taken. */
  finish(): void {
    for (const partition of this.#inHand) {
      partition.processed = partition.taken
      partition.hasProgress = true
    }
    // The node sends more only after a commit.
    if (this.#hasTakenChunk) this.#commit()
    this.#hasTakenChunk = false
    for (const partition of this.#inHand) if (partition.isRevoked) this.#release(partition)
    this.#inHand.clear()
    this.#busySince = undefined
    if (this.#isHanging) this.changes.notify()
    this.#isHanging = false
  }

  /** Returns the next records, or a gap. The list is empty if nothing has arrived. */
  take<R>(max: number, convert: (from: Assignment, record: StoredRecord) => R): R[] | Gap {
    const now = performance.now()
    this.#checkLease(now)
    if (this.#failure) throw this.#failure
    const records: R[] = []
    for (let chunk; records.length < max && (chunk = this.#buffer[0]); ) {
      const { partition, gap } = chunk
      if (gap && records.length > 0) break
      while (records.length < max && chunk.next < chunk.records.length) {
        const record = chunk.records[chunk.next++]!
        records.push(convert(partition.assignment, record))
        partition.taken = record.offset + 1n
      }
      if (chunk.next === chunk.records.length) {
        partition.taken = chunk.nextOffset
        this.#hasTakenChunk = true
        this.#buffer.shift()
      }
      this.#inHand.add(partition)
      this.#busySince = now
      if (gap) return gap
      if (records.length === 0) this.finish()
    }
    return records
  }

  /** Commits the processed records, and leaves the group. */
  async [Symbol.asyncDispose](): Promise<void> {
    this.#isLeaving = true
    this.#busySince = undefined
    this.#leaveIfReady()
    await within(this.#running, STOP_TIMEOUT_MS)
    clearInterval(this.#timer)
    this.#ending.abort()
    await this.#running
  }

  #leaveIfReady(): void {
    if (!this.#isLeaving || this.#hasSentLeave) return
    const mayResume = this.#former.values().some((partition) => partition.hasProgress)
    if (!this.#stream) return mayResume ? undefined : this.#ending.abort()
    if (mayResume && performance.now() - this.#joinedAt < RESUME_WAIT_MS) return
    this.#commit()
    this.#stream.send({ message: { case: 'leave', value: {} } })
    this.#hasSentLeave = true
  }

  async #stayInGroup(): Promise<void> {
    const { settings, closed } = this.#connection
    const retries = this.#connection.retries(`joining the group ${this.#join.group}`)
    const ending = this.#ending.signal
    const deadline = performance.now() + settings.timeoutMs
    let last: unknown
    while (!ending.aborted) {
      try {
        return await this.#readStream(() => retries.reset())
      } catch (error) {
        last = error
        this.#leaveIfReady()
        if (ending.aborted || (this.#isLeaving && !retries.allows(error))) break
        closed.throwIfAborted()
        if (!retries.allows(error)) throw error
        if (!this.#joined && performance.now() > deadline) throw retries.timedOut(error)
        if (reasonOf(error) === 'SLOW_CONSUMER') this.#hang()
        await retries.pause(error, ending)
        while (this.#isHanging && !ending.aborted) await this.changes.wait(Infinity, ending)
      }
    }
    if (!this.#former.values().some((partition) => partition.hasProgress)) return
    this.#warn(`may get its last records again, because their commit is not confirmed`, last)
  }

  /** Joins the group, and reads the stream until the member has left. */
  async #readStream(onProgress: () => void): Promise<void> {
    const stream = await this.#connection.stream(LogService.method.consume, this.#ending.signal)
    const positions = [...this.#former.values()].map(({ assignment, taken }) => {
      const { topicId, partition, generation } = assignment
      return create(ResumePositionSchema, { topicId, partition, generation, nextOffset: taken })
    })
    this.#stream = stream
    this.#heardAt = performance.now()
    try {
      if (this.#isHanging) this.#closeStream()
      const join = { ...this.#join, memberId: this.#joined?.memberId ?? '', positions }
      this.#stream?.send({ message: { case: 'join', value: join } })
      for await (const { message } of stream) {
        this.#checkLease(performance.now())
        if (this.#stream !== stream) throw new UnavailableError('the node has not answered in time')
        this.#heardAt = performance.now()
        if (message.case === 'data' || message.case === 'heartbeat') onProgress()
        this.#handle(message)
        this.#leaveIfReady()
        this.changes.notify()
      }
      if (!this.#hasSentLeave) throw new UnavailableError('the node has ended the stream')
    } finally {
      this.#closeStream()
    }
  }

  #handle(message: ConsumeResponse['message']): void {
    switch (message.case) {
      case 'joined':
        if (this.#joined && this.#joined.groupId !== message.value.groupId) {
          // The new group may read other topics, and uses the same generations again.
          const text = `the group ${this.#join.group} was deleted and created again`
          throw new NotFoundError(`${text}: start the consumer again`, { reason: 'UNKNOWN_GROUP' })
        }
        this.#joined = message.value
        this.#joinedAt = performance.now()
        return
      case 'assigned':
        return message.value.assignments.forEach((assignment) => this.#assign(assignment))
      case 'data':
      case 'gap': {
        const partition = this.#assigned.get(message.value.assignmentId)
        if (!partition) return
        if (message.case === 'data') {
          const { records, nextOffset } = message.value
          return void this.#buffer.push({ partition, records, next: 0, nextOffset })
        }
        const gap = gapOf(partition.assignment.topic, partition.assignment.partition, message.value)
        const nextOffset = message.value.toOffset
        return void this.#buffer.push({ partition, records: [], next: 0, nextOffset, gap })
      }
      case 'revoke':
        for (const partition of this.#dropRecords(message.value.assignmentIds)) {
          partition.isRevoked = true
          if (!this.#inHand.has(partition)) this.#release(partition)
        }
        return
      case 'lost':
        for (const { assignment } of this.#dropRecords(message.value.assignmentIds)) {
          this.#assigned.delete(assignment.assignmentId)
          if (message.value.reason === LostReason.TOPIC_DELETED && assignment.partition === 0) {
            this.#warn(`no longer reads ${assignment.topic}, which was deleted`)
          }
        }
    }
  }

  #assign(assignment: Assignment): void {
    const offset = assignment.nextOffset
    const former = this.#former.get(nameOf(assignment))
    this.#former.delete(nameOf(assignment))
    // DURABILITY: a resumed partition begins after the taken records, which may be unprocessed. The
    // last commits of the broken stream may be lost, so they are sent again.
    const partition =
      assignment.resumed && former
        ? Object.assign(former, { assignment, committed: 0n })
        : { assignment, taken: offset, processed: offset, committed: offset }
    this.#assigned.set(assignment.assignmentId, partition)
  }

  /** Removes the records that the application has not taken, and returns their partitions. */
  #dropRecords(ids: bigint[]): Set<Partition> {
    const partitions = new Set(ids.flatMap((id) => this.#assigned.get(id) ?? []))
    this.#buffer = this.#buffer.filter((chunk) => !partitions.has(chunk.partition))
    return partitions
  }

  #release(partition: Partition): void {
    const id = partition.assignment.assignmentId
    if (this.#assigned.get(id) !== partition) return
    this.#commit()
    this.#assigned.delete(id)
    this.#stream?.send({ message: { case: 'revokeAck', value: { assignmentIds: [id] } } })
  }

  #commit(): void {
    const offsets = []
    for (const [assignmentId, partition] of this.#assigned) {
      if (partition.processed <= partition.committed) continue
      partition.committed = partition.processed
      offsets.push({ assignmentId, nextOffset: partition.processed })
    }
    if (offsets.length > 0) this.#stream?.send({ message: { case: 'commit', value: { offsets } } })
  }

  #tick(): void {
    const now = performance.now()
    this.#checkLease(now)
    this.#tickedAt = now
    this.#commit()
    this.#leaveIfReady()
    // The node has such a timer, too, but that begins anew with each stream.
    const limit = this.#join.processingTimeoutMs + HANG_GRACE_MS
    if (now - (this.#busySince ?? now) > limit) this.#hang()
  }

  /**
   * Drops a stream that is silent, or whose records are outdated after a freeze of the process.
   * Other members may have the partitions by now.
   */
  #checkLease(now: number): void {
    const limit = 2.5 * (this.#joined?.heartbeatIntervalMs ?? Infinity)
    if (!this.#stream || now - this.#heardAt <= limit) return
    this.#closeStream()
    if (now - this.#tickedAt < limit / 2) return
    const seconds = Math.round((now - this.#tickedAt) / 1000)
    this.#warn(`may repeat its last records, because the event loop was blocked for ${seconds} s`)
  }

  #hang(): void {
    if (this.#isHanging) return
    this.#warn('repeats a record or batch that took longer than processingTimeoutMs')
    this.#closeStream()
    this.#former.clear()
    this.#isHanging = this.#busySince !== undefined
  }

  #closeStream(): void {
    for (const partition of this.#assigned.values()) {
      if (!partition.isRevoked) this.#former.set(nameOf(partition.assignment), partition)
    }
    this.#assigned.clear()
    this.#buffer = []
    this.#stream?.cancel()
    this.#stream = undefined
    this.#joinedAt = Infinity
    this.#hasSentLeave = false
  }

  #warn(text: string, cause?: unknown): void {
    const suffix = cause ? `: ${messageOf(cause)}` : ''
    this.#connection.settings.logger.warn(`quipu: the group ${this.#join.group} ${text}${suffix}`)
  }
}

function nameOf({ topicId, partition }: Assignment): string {
  return `${topicId}/${partition}`
}
