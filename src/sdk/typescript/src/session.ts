/** What the topics, producers and loops of one client share, and the order in which they stop. */

import type { Connection } from './connection.ts'
import { Sender } from './sender.ts'
import type { Logger } from './settings.ts'
import { Changes, either } from './waiting.ts'
import { Window } from './window.ts'

/** Below the five minutes for which a partition recognizes a repeated batch. */
export const DELIVERY_TIMEOUT_MS_MAX = 240_000

export class Session {
  readonly connection: Connection
  readonly logger: Logger
  /** The limit for a call that stores records. */
  readonly sendTimeoutMs: number
  readonly producers = new Set<{ close(): Promise<void> }>()
  /** Producer ids with an unused epoch, for conditional appends. */
  readonly idleProducerIds: { producerId: bigint; producerEpoch: number }[] = []
  readonly #stopping = new AbortController()
  readonly stopped: AbortSignal = this.#stopping.signal
  readonly #window = new Window()
  readonly #senders = new Map<string, Promise<Sender>>()
  readonly #loopEnded = new Changes()
  readonly #discovery: NodeJS.Timeout
  #loops = 0

  constructor(connection: Connection) {
    this.connection = connection
    this.logger = connection.settings.logger
    this.sendTimeoutMs = Math.min(connection.settings.timeoutMs, DELIVERY_TIMEOUT_MS_MAX)
    // After a failure, the next round tries again.
    const discover = (): void => void connection.discover({ timeoutMs: 1_000 }).catch(() => {})
    this.#discovery = setInterval(discover, 60_000).unref()
  }

  openSender(topic: string, timeoutMs: number): Promise<Sender> {
    return Sender.open(this.connection, this.#window, topic, timeoutMs)
  }

  /** Returns the sender in which the single sends to a topic share their batches. */
  sharedSender(topic: string): Promise<Sender> {
    this.connection.closed.throwIfAborted()
    return this.#senders.getOrInsertComputed(topic, () => {
      const opened = this.openSender(topic, this.sendTimeoutMs)
      opened.catch(() => this.#senders.delete(topic))
      return opened
    })
  }

  /** Registers a loop for which `close` waits, until the result is disposed of. */
  enterLoop(signal: AbortSignal | undefined): Disposable & { stopped: AbortSignal } {
    // An empty loop would look like an empty topic.
    this.connection.closed.throwIfAborted()
    this.#loops++
    const leave = (): void => {
      this.#loops--
      this.#loopEnded.notify()
    }
    return { stopped: either(this.stopped, signal), [Symbol.dispose]: leave }
  }

  stop(): void {
    this.#stopping.abort()
  }

  async close(): Promise<void> {
    this.stop()
    const timeout = AbortSignal.timeout(this.connection.settings.timeoutMs)
    while (this.#loops > 0 && !timeout.aborted) await this.#loopEnded.wait(100)
    if (this.#loops > 0) {
      this.logger.warn('quipu: closing although loops are busy, so their records will be repeated')
    }
    const closeShared = (opened: Promise<Sender>): Promise<void> =>
      // The callers of `send` get the errors.
      opened.then((sender) => sender.close(this.stopped)).catch(() => {})
    const results = await Promise.allSettled([
      ...this.producers.values().map((producer) => producer.close()),
      ...this.#senders.values().map(closeShared),
    ])
    clearInterval(this.#discovery)
    this.connection.close()
    const errors = results.flatMap((it) => (it.status === 'rejected' ? [it.reason as Error] : []))
    if (errors.length > 1) throw new AggregateError(errors, errors.join('; '))
    if (errors[0]) throw errors[0]
  }
}
