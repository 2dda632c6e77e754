/** One gRPC connection to one node. Only this file makes calls with grpc-js. */

import { isIP } from 'node:net'

import { create, fromBinary, toBinary } from '@bufbuild/protobuf'
import type { DescMessage, DescMethod, MessageInitShape, MessageShape } from '@bufbuild/protobuf'
import { Client, connectivityState, Metadata, type ServiceError } from '@grpc/grpc-js'

import { fromStatus } from './errors.ts'
import type { Settings } from './settings.ts'

const ACCEPTED_BYTES = 64 << 20
/** The time without a response after which a channel with open calls doubts its node. */
const SILENCE_MS = 3_000
const OPTIONS = {
  'grpc.use_local_subchannel_pool': 1,
  'grpc.enable_http_proxy': 0,
  'grpc.enable_retries': 0,
  'grpc.enable_channelz': 0,
  'grpc.service_config_disable_resolution': 1,
  'grpc.max_receive_message_length': ACCEPTED_BYTES,
  'grpc-node.flow_control_window': 4 << 20,
  // Pings only find a connection that a firewall has forgotten. On a slow network, they wait behind
  // the records, so they cannot find a frozen node quickly.
  'grpc.keepalive_time_ms': 10_000,
  'grpc.keepalive_timeout_ms': 60_000,
}

/** A call of the API with the messages `I` and `O`, such as `TopicService.method.deleteTopic`. */
export type Method<I extends DescMessage, O extends DescMessage> = DescMethod & {
  input: I
  output: O
}

/** A streaming call. Iterate over it to receive its responses. Leaving the loop cancels it. */
export interface Stream<I extends DescMessage, O extends DescMessage>
  extends AsyncIterable<MessageShape<O>> {
  send(request: MessageInitShape<I>): void
  /** Tells the node that no further request follows. */
  end(): void
  cancel(): void
}

export interface Attempt {
  token: string | undefined
  timeoutMs: number
  signal?: AbortSignal
}

/** What a connection needs from a channel. The tests have a second implementation. */
export type Transport = Pick<Channel, keyof Channel>

export class Channel {
  readonly address: string
  readonly #client: Client
  readonly #calls = new Set<{ cancel(): void }>()
  readonly #isNodeAlive: () => Promise<boolean>
  #heardAt = 0
  #watchdog: NodeJS.Timeout | undefined

  constructor(address: string, settings: Settings, isNodeAlive: () => Promise<boolean>) {
    this.address = address
    const host = address.replace(/^\[|\]?:\d+$/g, '')
    // grpc-js would send an IP address as the TLS server name, which Node.js refuses. Nodes take
    // this name for none, and the credentials check the certificate against the address.
    const name = isIP(host) ? { 'grpc.ssl_target_name_override': 'quipu.invalid' } : {}
    const options = { ...OPTIONS, ...name, 'grpc.default_authority': address }
    this.#client = new Client(`dns:${address}`, settings.credentials(host), options)
    this.#isNodeAlive = isNodeAlive
  }

  get isConnected(): boolean {
    return this.#client.getChannel().getConnectivityState(false) === connectivityState.READY
  }

  unary<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    request: MessageShape<I>,
    { token, timeoutMs, signal }: Attempt,
  ): Promise<MessageShape<O>> {
    return new Promise((resolve, reject) => {
      const cancel = (): void => call.cancel()
      const options = { deadline: Date.now() + timeoutMs }
      const finish = (error: ServiceError | null, response?: MessageShape<O>): void => {
        signal?.removeEventListener('abort', cancel)
        this.#calls.delete(call)
        if (!response) return reject(fromStatus(error!, this.address))
        this.#heardAt = performance.now()
        resolve(response)
      }
      const wire = wireOf(method)
      const call = this.#client.makeUnaryRequest(...wire, request, metadata(token), options, finish)
      signal?.addEventListener('abort', cancel)
      this.#watch(call)
    })
  }

  stream<I extends DescMessage, O extends DescMessage>(
    method: Method<I, O>,
    token: string | undefined,
  ): Stream<I, O> {
    const call = this.#client.makeBidiStreamRequest(...wireOf(method), metadata(token))
    // The loop reports the error. Without a listener, an earlier one would end the process.
    call.on('error', () => {}).on('status', () => this.#calls.delete(call))
    this.#watch(call)
    return {
      send: (request) => void call.write(create(method.input, request)),
      end: () => void call.end(),
      cancel: () => call.cancel(),
      [Symbol.asyncIterator]: () => this.#receive(call),
    }
  }

  /** Disconnects when the open calls have ended. */
  close(): void {
    this.#client.close()
  }

  async *#receive<T>(call: AsyncIterable<T> & { cancel(): void }): AsyncGenerator<T> {
    try {
      for await (const response of call) {
        this.#heardAt = performance.now()
        yield response
      }
    } catch (error) {
      throw fromStatus(error as ServiceError, this.address)
    } finally {
      call.cancel()
    }
  }

  /** Cancels the open calls when their node is frozen or cut off, so that they move on. */
  #watch(call: { cancel(): void }): void {
    if (this.#calls.size === 0) this.#heardAt = performance.now()
    this.#calls.add(call)
    const check = async (): Promise<void> => {
      const heardAt = this.#heardAt
      if (this.#calls.size > 0 && performance.now() - heardAt > SILENCE_MS) {
        const isAlive = await this.#isNodeAlive()
        if (!isAlive && this.#heardAt === heardAt) this.#calls.forEach((open) => open.cancel())
        this.#heardAt = performance.now()
      }
      this.#watchdog = this.#calls.size > 0 ? this.#watchdog?.refresh() : undefined
    }
    this.#watchdog ??= setTimeout(check, SILENCE_MS / 6).unref()
  }
}

function wireOf<I extends DescMessage, O extends DescMessage>(
  method: Method<I, O>,
): [string, (request: MessageShape<I>) => Buffer, (response: Buffer) => MessageShape<O>] {
  const serialize = (request: MessageShape<I>): Buffer => {
    const bytes = toBinary<I>(method.input, request)
    return Buffer.from(bytes.buffer, bytes.byteOffset, bytes.length)
  }
  const path = `/${method.parent.typeName}/${method.name}`
  return [path, serialize, (bytes) => fromBinary<O>(method.output, bytes)]
}

function metadata(token: string | undefined): Metadata {
  const entries = new Metadata()
  entries.set('quipu-accepted-bytes', String(ACCEPTED_BYTES))
  if (token) entries.set('authorization', `Bearer ${token}`)
  return entries
}
