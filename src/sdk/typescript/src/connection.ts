/** Makes calls to a cluster, and repeats them where that is safe. */

import { create } from '@bufbuild/protobuf'
import type { DescMessage, MessageInitShape, MessageShape } from '@bufbuild/protobuf'
import { MethodOptions_IdempotencyLevel as Idempotency } from '@bufbuild/protobuf/wkt'

import { ClusterService } from '../v1/cluster_pb.js'
import { type InitProducerRequestSchema, type InitProducerResponse } from '../v1/log_pb.js'
import { LogService } from '../v1/log_pb.js'
import type { Method, Stream, Transport } from './channel.ts'
import { isNotStored, messageOf, reasonOf } from './errors.ts'
import { ClosedError, NotFoundError, OutcomeUnknownError } from './errors.ts'
import { QuipuError, UnavailableError } from './errors.ts'
import { type Dial, Nodes } from './nodes.ts'
import { Retries } from './retries.ts'
import type { Settings } from './settings.ts'
import { either, within } from './waiting.ts'

/** The time for which something that stops still waits for the cluster. */
export const STOP_TIMEOUT_MS = 10_000
/** The limit of one attempt. A node waits for a new leader until then. */
const ATTEMPT_TIMEOUT_MS = 15_000
/** The slowest network for which that limit is extended. */
const BYTES_PER_MS_MIN = 64
const WAITING_METHODS = ['Fetch', 'Receive']
const STORING_METHODS = ['Produce', 'Write']

export interface CallOptions {
  signal?: AbortSignal
  /** Replaces the timeout of the client. */
  timeoutMs?: number
  /** Repeats the call after an unknown outcome, also if the API does not mark it as safe. */
  isRepeatable?: boolean
  /** @internal The size of a large request. */
  bytes?: number
  /** @internal Is called before the repetition of an attempt that may have had its effect. */
  onUnknown?: () => void
}

/** The id of a topic, and its number of partitions. */
export interface Layout {
  id: string
  count: number
}

export class Connection {
  readonly settings: Settings
  readonly #nodes: Nodes
  readonly #closing = new AbortController()
  readonly closed: AbortSignal = this.#closing.signal

  constructor(settings: Settings, dial?: Dial) {
    this.settings = settings
    this.#nodes = new Nodes(settings, dial)
  }

  retries(what: string): Retries {
    return new Retries(what, this.settings, this.#nodes.hasConnected)
  }

  /** Makes a unary call, and retries it until its timeout. */
  async call<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions = {},
  ): Promise<MessageShape<O>> {
    const deadline = performance.now() + (options.timeoutMs ?? this.settings.timeoutMs)
    const signal = either(this.closed, options.signal)
    // A repeated Receive would lease further jobs, unless its caller counts the repetitions.
    const isSafe = method.idempotency !== Idempotency.IDEMPOTENCY_UNKNOWN
    const { isRepeatable = isSafe && method.name !== 'Receive' } = options
    const retries = this.retries(method.name)
    let mayBeDone = false
    let last: QuipuError | undefined
    const unknown = (cause: unknown): QuipuError => {
      const message = `${method.name} may have succeeded or not: ${messageOf(cause)}`
      return new OutcomeUnknownError(message, { reason: reasonOf(cause), cause })
    }
    while (!signal.aborted && performance.now() < deadline) {
      try {
        const timeoutMs = deadline - performance.now()
        return await this.attempt(method, request, { ...options, timeoutMs, signal })
      } catch (error) {
        if (!(error instanceof QuipuError)) throw error
        if (!retries.allows(error)) {
          // An earlier attempt may have stored the records despite the refusal.
          const isInDoubt = mayBeDone && STORING_METHODS.includes(method.name)
          throw isInDoubt && !isNotStored(error) ? unknown(error) : error
        }
        // The end of the time says less than the error before it.
        if (!last || performance.now() < deadline) last = error
        if (error instanceof OutcomeUnknownError) {
          mayBeDone ||= method.idempotency !== Idempotency.NO_SIDE_EFFECTS
          if (!isRepeatable) break
          options.onUnknown?.()
        }
        await retries.pause(error, signal, deadline)
      }
    }
    if (mayBeDone) throw unknown(signal.reason ?? last)
    signal.throwIfAborted()
    throw retries.timedOut(last ?? new UnavailableError('its time was over before it began'))
  }

  /** Makes a unary call once. */
  async attempt<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    options: CallOptions,
  ): Promise<MessageShape<O>> {
    const { signal = this.closed, bytes = 0 } = options
    let { timeoutMs = Infinity } = options
    const deadline = performance.now() + timeoutMs
    const [channel, token] = await this.#prepare(timeoutMs, signal)
    const waitMs = WAITING_METHODS.includes(method.name) ? 30_000 : bytes / BYTES_PER_MS_MIN
    timeoutMs = Math.min(deadline - performance.now(), ATTEMPT_TIMEOUT_MS + waitMs)
    try {
      const message = create<I>(method.input, request)
      return await channel.unary(method, message, { token, timeoutMs, signal })
    } catch (error) {
      if (!signal.aborted) this.#nodes.noteFailure(channel, error)
      throw error
    }
  }

  /** Begins a streaming call. The caller handles its failures. */
  async stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    signal?: AbortSignal,
  ): Promise<Stream<I, O>> {
    const ended = either(this.closed, signal)
    const [channel, token] = await this.#prepare(Infinity, ended)
    const stream = channel.stream(method, token)
    const nodes = this.#nodes
    ended.addEventListener('abort', stream.cancel)
    async function* receive(): AsyncGenerator<MessageShape<O>> {
      try {
        yield* stream
      } catch (error) {
        if (!ended.aborted) nodes.noteFailure(channel, error)
        throw error
      } finally {
        ended.removeEventListener('abort', stream.cancel)
      }
    }
    return { ...stream, [Symbol.asyncIterator]: receive }
  }

  /** Checks that the cluster accepts the client, and learns the addresses of its nodes. */
  async discover(options: CallOptions): Promise<void> {
    this.#nodes.noteTopology(await this.call(ClusterService.method.getTopology, {}, options))
  }

  /** Begins a producer or its next epoch. Whatever the error, no record has been sent. */
  async initProducer(
    request: MessageInitShape<typeof InitProducerRequestSchema>,
    options?: CallOptions,
  ): Promise<InitProducerResponse> {
    try {
      return await this.call(LogService.method.initProducer, request, options)
    } catch (cause) {
      throw cause instanceof OutcomeUnknownError ? new UnavailableError(cause.message) : cause
    }
  }

  async layoutOf(topic: string, options?: CallOptions): Promise<Layout> {
    const request = { topics: [topic] }
    const [found] = (await this.call(ClusterService.method.getTopology, request, options)).topics
    if (found) return { id: found.id, count: found.partitions.length }
    const message = `topic ${JSON.stringify(topic)} does not exist: create it with createTopic`
    throw new NotFoundError(message, { reason: 'UNKNOWN_TOPIC' })
  }

  close(): void {
    this.#closing.abort(new ClosedError('the client is closed'))
    this.#nodes.close()
  }

  async #prepare(timeoutMs: number, signal: AbortSignal): Promise<[Transport, string | undefined]> {
    if (this.closed.aborted) throw this.closed.reason
    const token = await this.#nodes.token()
    const channel = this.#nodes.current ?? (await within(this.#nodes.search(), timeoutMs, signal))
    if (channel && !signal.aborted) return [channel, token]
    throw new UnavailableError(`none of ${this.settings.addresses.join(', ')} has answered`)
  }
}
