/**
 * Reports the outcomes of jobs. An outcome is sent at once, unless a call of the same kind is
 * running. It then goes with the next call, so batches grow with the load.
 */

import { type Delivery, QueueService } from '../v1/queue_pb.js'
import { type Connection, STOP_TIMEOUT_MS } from './connection.ts'
import { messageOf, UnavailableError } from './errors.ts'

export const JOBS_PER_CALL_MAX = 1_000
/** Each error text needs a call of its own. */
const KINDS_MAX = 48

/** The way in which a lease ends: `done`, or the fields of a Nack. */
export type Outcome = 'done' | { error: string; deadLetter: boolean } | { retryAfterMs: number }

export class Outbox {
  readonly #connection: Connection
  readonly #stopped: AbortSignal
  /** Ends the calls that began before the stop. */
  readonly #overdue = new AbortController()
  readonly #onSent: () => void
  /** The waiting jobs of each running call. A partition without a leader holds up no other. */
  readonly #kinds = new Map<string, Delivery[]>()
  /** The number of outcomes that the cluster has not confirmed. */
  count = 0

  constructor(connection: Connection, stopped: AbortSignal, onSent: () => void) {
    this.#connection = connection
    this.#stopped = stopped
    this.#onSent = onSent
    const giveUp = (): void => this.#overdue.abort(new UnavailableError('the worker has stopped'))
    stopped.addEventListener('abort', () => setTimeout(giveUp, STOP_TIMEOUT_MS).unref())
  }

  /** True if further jobs would pile up here until their leases end. */
  get isFull(): boolean {
    return this.count >= JOBS_PER_CALL_MAX || this.#kinds.size >= KINDS_MAX
  }

  push(job: Delivery, outcome: Outcome): void {
    const kind = `${job.topic}/${job.partition}/${JSON.stringify(outcome)}`
    this.count++
    const waiting = this.#kinds.get(kind)
    if (waiting) waiting.push(job)
    else void this.#drain(kind, [job], outcome)
  }

  async #drain(kind: string, waiting: Delivery[], outcome: Outcome): Promise<void> {
    this.#kinds.set(kind, waiting)
    // Jobs that finish together share the first call, too.
    await Promise.resolve()
    while (waiting.length > 0) {
      const jobs = waiting.splice(0, JOBS_PER_CALL_MAX)
      await this.#report(jobs, outcome)
      this.count -= jobs.length
      this.#onSent()
    }
    this.#kinds.delete(kind)
  }

  async #report(jobs: Delivery[], outcome: Outcome): Promise<void> {
    const connection = this.#connection
    const receipts = jobs.map((job) => job.receipt)
    const { signal } = this.#overdue
    const options = this.#stopped.aborted ? { timeoutMs: STOP_TIMEOUT_MS } : { signal }
    const warn = (job: Delivery, cause: string): void =>
      connection.settings.logger.warn(`quipu: ${nameOf(job)} may run again, because ${cause}`)
    try {
      const { lost } = await (outcome === 'done'
        ? connection.call(QueueService.method.ack, { receipts }, options)
        : connection.call(QueueService.method.nack, { receipts, ...nackOf(outcome) }, options))
      for (const job of jobs) if (lost.includes(job.receipt)) warn(job, 'its lease had ended')
    } catch (error) {
      for (const job of jobs) warn(job, `its outcome is not stored: ${messageOf(error)}`)
    }
  }
}

export function nameOf({ topic, partition, offset }: Delivery): string {
  return `the job of ${topic}/${partition} at offset ${offset}`
}

function nackOf(outcome: Exclude<Outcome, 'done'>): object {
  if ('error' in outcome) return outcome
  return { postpone: true, retryAfterMs: BigInt(outcome.retryAfterMs) }
}
