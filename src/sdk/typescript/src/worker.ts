/**
 * Runs a handler for the jobs of a queue, and keeps their leases meanwhile.
 *
 * A worker that leases only for idle handlers waits for a commit before each job, and one that
 * leases many jobs keeps them from other workers. So it leases ahead twice as many jobs as it has
 * finished in the last tick.
 */

import { randomBytes } from 'node:crypto'
import { inspect } from 'node:util'

import { type Delivery, QueueService } from '../v1/queue_pb.js'
import { type Connection, STOP_TIMEOUT_MS } from './connection.ts'
import { checked, InvalidArgumentError, messageOf, QuipuError } from './errors.ts'
import { JOBS_PER_CALL_MAX, nameOf, Outbox, type Outcome } from './outbox.ts'
import { type Codec, type ConsumerRecord, decode } from './records.ts'
import { Changes } from './waiting.ts'

const TICK_MS = 100
/** The time after which an unstarted job returns to the queue. */
const HOLD_MS = 1_000
/** A stopping worker lets its last Receive end, because the jobs of a cancelled one stay leased. */
const RECEIVE_WAIT_MS = 2_000
const LEASE_MS_MAX = 43_200_000
const GIVE_BACK: Outcome = { retryAfterMs: 0 }

/** A record that a queue has leased to a worker. */
export interface Job<T = Buffer> extends ConsumerRecord<T> {
  /** The delivery attempt, starting at 1. */
  attempt: number
  /** Acknowledges the job in a `Write` call. */
  receipt: string
  /** Is aborted when the lease is lost, and at the processing timeout. A stop leaves it alone. */
  signal: AbortSignal
}

export type Handler<T = Buffer> = (job: Job<T>) => unknown

export interface WorkOptions<T = Buffer> {
  /** Decodes the values. A job that it cannot decode fails. */
  codec?: Codec<T, never>
  /** The number of concurrent jobs, at most 1,000. The default is 1. */
  concurrency?: number
  /** The most jobs that are leased in advance, at most 1,000. The default is 256. */
  prefetch?: number
  /** The time after which the jobs of a crashed worker are redelivered. 30 seconds. */
  leaseMs?: number
  /** The time after which a job fails, or its lease if that is longer. 30 minutes. */
  processingTimeoutMs?: number
  /** Stops the worker. Its running handlers finish, and its unstarted jobs return to the queue. */
  signal?: AbortSignal
}

/** Throw this in a handler if retrying cannot help. The job becomes a dead letter immediately. */
export class Reject extends Error {}

/** Throw this in a handler to have the job redelivered later, without counting a failure. */
export class Retry extends Error {
  readonly afterMs: number

  constructor(afterMs: number) {
    super(`the handler asks for a retry in ${afterMs} ms`)
    this.afterMs = checked('afterMs', Math.round(afterMs), 0, LEASE_MS_MAX)
  }
}

/** A job of this worker. */
interface Lease {
  delivery: Delivery
  /** A time before the beginning of the lease, or of its last extension. */
  leasedAt: number
  /** The time at which the job arrived, and later that at which its handler began. */
  since: number
  isExtending?: boolean
  /** Created on demand, because it costs more than a short job. */
  cancellation?: AbortController
}

export class Worker<T> {
  readonly #connection: Connection
  readonly #queue: string
  readonly #handler: Handler<T>
  readonly #options: Required<Omit<WorkOptions<T>, 'signal'>>
  readonly #stopped: AbortSignal
  readonly #changes = new Changes()
  readonly #outbox: Outbox
  readonly #running = new Set<Lease>()
  #held: Lease[] = []
  /** The jobs that have finished in this tick, and in the last one. */
  #finished: [number, number] = [0, 0]

  constructor(
    connection: Connection,
    queue: string,
    handler: Handler<T>,
    options: WorkOptions<T> & { codec: Codec<T, never>; signal: AbortSignal },
  ) {
    if (typeof handler !== 'function') {
      throw new InvalidArgumentError('the handler is no function: work(queue, handler, options)')
    }
    const { codec, concurrency = 1, prefetch = 256, processingTimeoutMs = 1_800_000 } = options
    const { leaseMs = Math.min(processingTimeoutMs, 30_000) } = options
    if (processingTimeoutMs !== Infinity) checked('processingTimeoutMs', processingTimeoutMs, 1_000)
    this.#options = {
      codec,
      concurrency: checked('concurrency', concurrency, 1, JOBS_PER_CALL_MAX),
      prefetch: checked('prefetch', prefetch, 0, JOBS_PER_CALL_MAX),
      leaseMs: checked('leaseMs', leaseMs, 1_000, LEASE_MS_MAX),
      processingTimeoutMs: Math.max(processingTimeoutMs, leaseMs),
    }
    this.#connection = connection
    this.#queue = queue
    this.#handler = handler
    this.#stopped = options.signal
    this.#outbox = new Outbox(connection, this.#stopped, () => this.#changes.notify())
  }

  /** Works until the stop or a final error, and then until all outcomes are sent. */
  async run(): Promise<void> {
    using _timer = setInterval(() => this.#tick(), TICK_MS)
    try {
      await this.#leaseJobs()
    } finally {
      this.#giveBack(() => true)
      while (this.#running.size + this.#outbox.count > 0) await this.#changes.wait()
    }
  }

  async #leaseJobs(): Promise<void> {
    const { concurrency, prefetch } = this.#options
    let hasBacklog = false
    while (!this.#stopped.aborted) {
      const idle = concurrency - this.#running.size - this.#held.length
      const ahead = Math.min(2 * Math.max(...this.#finished), prefetch)
      const count = Math.min(idle + ahead, JOBS_PER_CALL_MAX)
      const isWorthwhile = idle > 0 || (hasBacklog && count > 0 && 2 * count >= ahead)
      if (this.#outbox.isFull || !isWorthwhile) {
        await this.#changes.wait(TICK_MS)
        continue
      }
      const leases = await this.#receive(count, idle <= 0)
      hasBacklog = leases.length === count
      this.#held.push(...leases)
      this.#startJobs()
    }
  }

  /** Leases jobs, maybe none. Repeats the call until it succeeds, or fails for good. */
  async #receive(maxRecords: number, prefetch: boolean): Promise<Lease[]> {
    const { leaseMs } = this.#options
    const waitMs = prefetch ? 0 : Math.min(RECEIVE_WAIT_MS, leaseMs >> 2)
    // With this id, a repeated call returns the jobs of a lost response.
    const callId = randomBytes(8).readBigUInt64LE()
    const request = { group: this.#queue, leaseMs: BigInt(leaseMs), maxRecords, prefetch, waitMs }
    const retries = this.#connection.retries(`receiving from ${this.#queue}`)
    const leasedAt = performance.now()
    for (let repetition = 0; !this.#stopped.aborted; repetition++) {
      try {
        const { deliveries, queueFull } = await this.#connection.attempt(
          QueueService.method.receive,
          { ...request, callId, repetition },
          { timeoutMs: Math.max(leaseMs, STOP_TIMEOUT_MS) },
        )
        if (queueFull) this.#warn(queueFull.message)
        const since = performance.now()
        const leases = deliveries.map((delivery) => ({ delivery, leasedAt, since }))
        // After a slow or repeated call, the leases may be nearly over.
        return since - leasedAt > leaseMs / 2 ? await this.#extend(leases, leaseMs) : leases
      } catch (error) {
        if (!retries.allows(error)) throw error
        await retries.pause(error, this.#stopped)
      }
    }
    return []
  }

  /** Returns the leases that the worker still has. */
  async #extend(leases: Lease[], timeoutMs: number): Promise<Lease[]> {
    if (leases.length === 0) return []
    const leasedAt = performance.now()
    const receipts = leases.map((lease) => lease.delivery.receipt)
    const request = { receipts, leaseMs: BigInt(this.#options.leaseMs) }
    const { lost } = await this.#connection.call(QueueService.method.extend, request, { timeoutMs })
    const kept = leases.filter((lease) => !lost.includes(lease.delivery.receipt))
    return kept.map((lease) => Object.assign(lease, { leasedAt, isExtending: false }))
  }

  #startJobs(): void {
    const now = performance.now()
    // The timer cannot do this while handlers block the event loop.
    if (this.#held[0] && this.#isOverdue(this.#held[0], now)) this.#tick()
    while (this.#running.size < this.#options.concurrency && !this.#stopped.aborted) {
      const lease = this.#held.shift()
      if (!lease) break
      lease.since = now
      this.#running.add(lease)
      this.#handle(lease).then(
        // DURABILITY: after the end of its lease, a handler may return without having finished.
        () => this.#finish(lease, lease.cancellation?.signal.reason),
        (failure: unknown) => this.#finish(lease, failure ?? new Error('the handler has failed')),
      )
    }
    this.#changes.notify()
  }

  async #handle(lease: Lease): Promise<void> {
    const { delivery } = lease
    await this.#handler({
      ...decode(delivery, delivery, delivery.record!, this.#options.codec),
      attempt: delivery.attempt,
      receipt: delivery.receipt,
      get signal(): AbortSignal {
        return (lease.cancellation ??= new AbortController()).signal
      },
    })
  }

  #finish(lease: Lease, failure: unknown): void {
    const { delivery } = lease
    if (!this.#running.delete(lease)) {
      return this.#warn(`the result for ${nameOf(delivery)} is ignored, because it came too late`)
    }
    if (failure === undefined) {
      this.#outbox.push(delivery, 'done')
    } else if (failure instanceof Retry) {
      this.#outbox.push(delivery, { retryAfterMs: failure.afterMs })
    } else {
      const error = messageOf(failure).slice(0, 200).toWellFormed()
      const details = inspect(failure)
      this.#warn(`${nameOf(delivery)} has failed in attempt ${delivery.attempt}: ${details}`)
      this.#outbox.push(delivery, { error, deadLetter: failure instanceof Reject })
    }
    if (performance.now() - lease.since < TICK_MS) this.#finished[0]++
    this.#startJobs()
  }

  #tick(): void {
    const { leaseMs, processingTimeoutMs } = this.#options
    const now = performance.now()
    this.#finished = [0, this.#finished[0]]
    this.#giveBack((lease) => this.#stopped.aborted || this.#isOverdue(lease, now))
    for (const lease of this.#running) {
      if (now - lease.since > processingTimeoutMs) {
        const text = `the handler has exceeded its processingTimeoutMs of ${processingTimeoutMs}`
        this.#finish(lease, cancel(lease, text))
      } else if (!lease.isExtending && now - lease.leasedAt > leaseMs / 3) {
        lease.isExtending = true
        const end = (): unknown => cancel(lease, 'the lease of the job has ended')
        const extended = this.#extend([lease], lease.leasedAt + leaseMs - now)
        extended.then((kept) => kept.length > 0 || end(), end)
      }
    }
  }

  /** A job that starts must have time to extend its lease. */
  #isOverdue({ since, leasedAt }: Lease, now: number): boolean {
    return now - since > HOLD_MS || now - leasedAt > 0.75 * this.#options.leaseMs
  }

  #giveBack(isSelected: (lease: Lease) => boolean): void {
    const { back = [], kept = [] } = Object.groupBy(this.#held, (it) =>
      isSelected(it) ? 'back' : 'kept',
    )
    this.#held = kept
    for (const { delivery } of back) this.#outbox.push(delivery, GIVE_BACK)
  }

  #warn(text: string): void {
    this.#connection.settings.logger.warn(`quipu: ${text}`)
  }
}

function cancel(lease: Lease, message: string): QuipuError {
  const error = new QuipuError(message)
  ;(lease.cancellation ??= new AbortController()).abort(error)
  return error
}
