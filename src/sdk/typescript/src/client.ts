/** The entry point of the library. */

import type { DescMessage, MessageInitShape, MessageShape } from '@bufbuild/protobuf'

import { GroupMode } from '../v1/group_pb.js'
import { createGroup, createTopic } from './admin.ts'
import type { GroupOptions, QueueOptions, TopicOptions } from './admin.ts'
import type { Method, Stream } from './channel.ts'
import { type CallOptions, Connection } from './connection.ts'
import { checkOptions, InvalidArgumentError } from './errors.ts'
import { type Codec, type Data, raw } from './records.ts'
import { Session } from './session.ts'
import { type ConnectOptions, Settings } from './settings.ts'
import { Topic } from './topic.ts'
import { type Handler, Worker, type WorkOptions } from './worker.ts'

const CONNECT_TIMEOUT_MS = 10_000

/**
 * Connects to a cluster.
 *
 * @param servers The addresses of some nodes, separated by commas. The client discovers the others.
 * With addresses of a primary and of its standby, it follows each takeover. The default is
 * `QUIPU_SERVER`, or `127.0.0.1:7401`.
 * @throws {UnavailableError} if no node answers within 10 seconds.
 */
export async function connect(servers?: string, options: ConnectOptions = {}): Promise<Client> {
  checkOptions(options, 'ca', 'token', 'clientCert', 'clientKey', 'tls', 'timeoutMs', 'logger')
  const connection = new Connection(new Settings(servers, options))
  const timeoutMs = Math.min(connection.settings.timeoutMs, CONNECT_TIMEOUT_MS)
  await connection.discover({ timeoutMs })
  return new Client(connection)
}

/** A connection to a cluster. One client serves a whole program. */
export class Client implements AsyncDisposable {
  readonly #connection: Connection
  readonly #session: Session
  #closing: Promise<void> | undefined

  /** @internal */
  constructor(connection: Connection) {
    this.#connection = connection
    this.#session = new Session(connection)
  }

  /** Returns the calls for the records of a topic. This does not contact the cluster. */
  topic(name: string): Topic<Buffer, Data>
  topic<Read, Written>(name: string, codec: Codec<Read, Written>): Topic<Read, Written>
  topic(name: string, codec: Codec<unknown, never> = raw): Topic<unknown, never> {
    if (typeof codec.encode !== 'function') {
      throw new InvalidArgumentError('the codec must have encode and decode, as json() does')
    }
    return new Topic(this.#session, name, codec)
  }

  async createTopic(name: string, options: TopicOptions = {}): Promise<void> {
    checkOptions(options, 'partitions', 'replicas', 'settings', 'existOk')
    await createTopic(this.#connection, name, options)
  }

  /** Creates a consumer group. `consume` also creates one, with default settings. */
  async createGroup(name: string, options: GroupOptions): Promise<void> {
    checkOptions(options, 'topics', 'start', 'filter', 'sessionTimeoutMs', 'existOk')
    await createGroup(this.#connection, name, GroupMode.ORDERED, options)
  }

  /** Creates a queue, which delivers each record of its topics to one worker. */
  async createQueue(name: string, options: QueueOptions): Promise<void> {
    checkOptions(options, 'topics', 'start', 'filter', 'keyed', 'maxAttempts', 'existOk')
    const mode = options.keyed ? GroupMode.KEYED_QUEUE : GroupMode.QUEUE
    await createGroup(this.#connection, name, mode, options)
  }

  /**
   * Calls a handler for each job of a queue, until a stop. A job is finished when its handler has
   * returned. After an exception, it is redelivered: see also `Reject` and `Retry`.
   *
   * The worker waits out outages, so any error of this call is final.
   */
  async work<T = Buffer>(
    queue: string,
    handler: Handler<T>,
    options: WorkOptions<T> = {},
  ): Promise<void> {
    const limits = ['concurrency', 'prefetch', 'leaseMs', 'processingTimeoutMs'] as const
    checkOptions(options, 'codec', ...limits, 'signal')
    using loop = this.#session.enterLoop(options.signal)
    const codec = options.codec ?? (raw as Codec<T, never>)
    const all = { ...options, codec, signal: loop.stopped }
    await new Worker(this.#connection, queue, handler, all).run()
  }

  /** Makes any unary call of the API, and retries it where that is safe. */
  call<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageInitShape<I>,
    options?: CallOptions,
  ): Promise<MessageShape<O>> {
    return this.#connection.call(method, request, options)
  }

  /** Begins any streaming call of the API. The caller handles its failures. */
  stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    options: { signal?: AbortSignal } = {},
  ): Promise<Stream<I, O>> {
    return this.#connection.stream(method, options.signal)
  }

  /** Ends all consumers, readers and workers after their current records. Sending still works. */
  stop(): void {
    this.#session.stop()
  }

  /** Calls `stop` at the first SIGINT or SIGTERM. A second one has its usual effect. */
  stopOnSignals(): void {
    const forget = (): void => void process.off('SIGINT', stop).off('SIGTERM', stop)
    const stop = (): void => this.stop()
    process.on('SIGINT', stop).on('SIGTERM', stop)
    this.#session.stopped.addEventListener('abort', forget)
  }

  /**
   * Stops, waits for the loops for at most the client's timeout, closes all producers, and
   * disconnects. Inside a loop, call `stop` instead.
   *
   * @throws {DeliveryError} if a producer has undelivered records.
   */
  close(): Promise<void> {
    return (this.#closing ??= this.#session.close())
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close()
  }
}
