/** Ways to wait. A signal ends each wait early, and without an error. */

/** Lets tasks wait until some state has changed. */
export class Changes {
  readonly #waiting = new Set<() => void>()

  /** Waits for the next call of `notify`, for at most `ms`. */
  wait(ms = Infinity, signal?: AbortSignal): Promise<void> {
    if (signal?.aborted) return Promise.resolve()
    return new Promise((resolve) => {
      const wake = (): void => {
        this.#waiting.delete(wake)
        clearTimeout(timer)
        signal?.removeEventListener('abort', wake)
        resolve()
      }
      const timer = ms === Infinity ? undefined : setTimeout(wake, Math.max(ms, 0))
      signal?.addEventListener('abort', wake)
      this.#waiting.add(wake)
    })
  }

  notify(): void {
    for (const wake of this.#waiting) wake()
  }
}

export function sleep(ms: number, signal?: AbortSignal): Promise<void> {
  return new Changes().wait(ms, signal)
}

/** Returns the result of a promise, or undefined after `ms`. */
export function within<T>(task: Promise<T>, ms: number, signal?: AbortSignal): Promise<T | void> {
  const changes = new Changes()
  return Promise.race([task, changes.wait(ms, signal)]).finally(() => changes.notify())
}

/**
 * Lets timers, signals and the network run. A loop that only awaits settled promises would starve
 * them.
 */
export function nextTurn(): Promise<void> {
  return new Promise((resolve) => setImmediate(resolve))
}

/** Returns a signal that is aborted when either of two is. */
export function either(one: AbortSignal, other: AbortSignal | undefined): AbortSignal {
  return other ? AbortSignal.any([one, other]) : one
}
