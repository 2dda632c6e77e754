/**
 * Limits the bytes that a client has in flight to what its network carries in about a second.
 * Otherwise, a slow network would queue the buffers of all producers, and calls would time out.
 */

import { Changes } from './waiting.ts'

const BYTES_MIN = 64 << 10
const BYTES_MAX = 64 << 20
const CALLS_MAX = 64
const TARGET_MS = 1_000
/** After this time, a call probably waits for a leader, and must not hold up other partitions. */
const COUNTS_FOR_MS = 5_000

export class Window {
  #limit = BYTES_MIN
  readonly #sent = new Set<{ bytes: number; at: number }>()
  readonly #changes = new Changes()
  /** Ends when the last caller in line has been admitted. */
  #line: Promise<unknown> = Promise.resolve()

  /**
   * Waits for room. `take` then chooses about `bytesMax` to send, and returns their size. Dispose
   * of the result when the call has ended.
   */
  admit(take: (bytesMax: number) => number, signal: AbortSignal): Promise<Disposable> {
    const admitted = this.#line.then(async () => {
      while (this.#load() >= this.#limit && !signal.aborted) await this.#changes.wait(100)
      return this.#add(take(this.#limit / 2))
    })
    this.#line = admitted
    return admitted
  }

  #add(bytes: number): Disposable {
    const call = { bytes, at: performance.now() }
    this.#sent.add(call)
    // The response waits for all the bytes in flight.
    const loadBytes = this.#young().reduce((sum, other) => sum + other.bytes, 0)
    const grownMax = Math.min(2 * this.#limit, BYTES_MAX)
    const release = (): void => {
      this.#sent.delete(call)
      const tookMs = performance.now() - call.at
      const carried = Math.max((loadBytes * TARGET_MS) / Math.max(tookMs, TARGET_MS / 4), BYTES_MIN)
      this.#limit =
        tookMs > TARGET_MS
          ? Math.min(this.#limit, carried)
          : Math.max(this.#limit, Math.min(carried, grownMax))
      this.#changes.notify()
    }
    return { [Symbol.dispose]: release }
  }

  #load(): number {
    return this.#young().reduce((sum, it) => sum + Math.max(it.bytes, this.#limit / CALLS_MAX), 0)
  }

  #young(): { bytes: number }[] {
    const oldest = performance.now() - COUNTS_FOR_MS
    return [...this.#sent].filter((call) => call.at > oldest)
  }
}
