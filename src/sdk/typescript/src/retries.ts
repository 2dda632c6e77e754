/** Decides whether and when an operation tries again. */

import { isTemporary, messageOf, reasonOf, UnavailableError } from './errors.ts'
import type { Settings } from './settings.ts'
import { sleep } from './waiting.ts'

export class Retries {
  readonly #what: string
  readonly #settings: Settings
  readonly #awaitsRenewal: boolean
  #pauseMs = 0
  #warnAt = 0
  #refusedAt: number | undefined

  constructor(what: string, settings: Settings, hasConnected: boolean) {
    this.#what = what
    this.#settings = settings
    this.#awaitsRenewal = hasConnected && settings.isLoginRenewable
  }

  /** Notes that the operation has made progress. */
  reset(): void {
    this.#pauseMs = 0
    this.#refusedAt = undefined
  }

  /**
   * Returns true if a later attempt can succeed. A stream ends when its token expires, and the new
   * token may be there already, or arrive a moment later.
   */
  allows(error: unknown): boolean {
    if (reasonOf(error) !== 'INVALID_TOKEN' || !this.#awaitsRenewal) return isTemporary(error)
    this.#refusedAt ??= performance.now()
    return performance.now() - this.#refusedAt < this.#settings.timeoutMs
  }

  /** Pauses after a failed attempt, at most until the deadline. */
  pause(error: unknown, signal: AbortSignal, deadline = Infinity): Promise<void> {
    const now = performance.now()
    // A change of leaders is routine. A failure that lasts is reported every 10 seconds.
    if (this.#pauseMs === 0) {
      this.#warnAt = now + 2_000
    } else if (now > this.#warnAt && !signal.aborted) {
      this.#warnAt = now + 10_000
      this.#settings.logger.warn(`quipu: ${this.#what}: trying again after: ${messageOf(error)}`)
    }
    this.#pauseMs = Math.min(2 * this.#pauseMs || 20, 1_000)
    return sleep(Math.min((this.#pauseMs * (1 + Math.random())) / 2, deadline - now), signal)
  }

  /** Returns the error of an operation that has had no effect, and whose time is over. */
  timedOut(cause: unknown): unknown {
    if (!isTemporary(cause)) return cause
    const message = `${this.#what} did not succeed in time: ${cause.message}`
    return new UnavailableError(message, { reason: cause.reason, cause })
  }
}
