/**
 * Chooses the node for the next call. After a failure, it asks all nodes at once, each on a new
 * channel, and keeps the first that serves applications. Asking them in turn would take seconds for
 * each node of a cluster that has gone silent.
 */

import { create } from '@bufbuild/protobuf'

import { ClusterService, type GetTopologyResponse } from '../v1/cluster_pb.js'
import { Channel, type Transport } from './channel.ts'
import { isTemporary, messageOf, reasonOf } from './errors.ts'
import { PermissionDeniedError, QuipuError, UnavailableError } from './errors.ts'
import type { Settings } from './settings.ts'
import { sleep } from './waiting.ts'

const ASK_TIMEOUT_MS = 3_000
/** The time by which the other nodes are asked before the one that has failed. */
const HEAD_START_MS = 250
const TOPOLOGY = ClusterService.method.getTopology

export type Dial = (...parameters: ConstructorParameters<typeof Channel>) => Transport

export class Nodes {
  readonly #settings: Settings
  readonly #dial: Dial
  #current: Transport | undefined
  #chosenAt = 0
  #search: Promise<Transport> | undefined
  #failedAddress = ''
  /** Undefined until a node has accepted the client. */
  #topology: GetTopologyResponse | undefined

  constructor(settings: Settings, dial: Dial = (...parameters) => new Channel(...parameters)) {
    this.#settings = settings
    this.#dial = dial
  }

  get hasConnected(): boolean {
    return this.#topology !== undefined
  }

  /** The channel for the next call, if it is connected. */
  get current(): Transport | undefined {
    if (!this.#current?.isConnected) this.#disconnect()
    return this.#current
  }

  /** Chooses a node. Concurrent callers share one search. */
  search(): Promise<Transport> {
    return (this.#search ??= this.#choose().finally(() => (this.#search = undefined)))
  }

  async token(): Promise<string | undefined> {
    try {
      return await this.#settings.token()
    } catch (cause) {
      // The file or the issuer of a token that has worked is probably back soon.
      const Class = this.hasConnected ? UnavailableError : PermissionDeniedError
      throw new Class(`cannot get the token: ${messageOf(cause)}`, { cause })
    }
  }

  /** Learns the addresses of nodes that were added, for the time when the present one fails. */
  noteTopology(topology: GetTopologyResponse): void {
    this.#topology = topology
  }

  /** Gives up a channel if another node, or a renewed certificate, may do better. */
  noteFailure(channel: Transport, error: unknown): void {
    const reason = reasonOf(error)
    if (channel !== this.#current || !(isTemporary(error) || reason === 'INVALID_TOKEN')) return
    // Many calls that fail for one reason must not cause as many handshakes.
    if (reason === '' || performance.now() - this.#chosenAt > 1_000) this.#disconnect()
  }

  close(): void {
    this.#disconnect()
    // The callers of a running search get its error.
    this.#search?.then(() => this.#disconnect()).catch(() => {})
  }

  /** Lets the open calls finish. The next call chooses a node again. */
  #disconnect(): void {
    this.#failedAddress = this.#current?.address ?? this.#failedAddress
    this.#current?.close()
    this.#current = undefined
  }

  async #choose(): Promise<Transport> {
    const given = this.#settings.addresses
    const discovered = this.#topology?.nodes.map((node) => node.address) ?? []
    // Otherwise, all clients would prefer the same node.
    const addresses = [...new Set([...given, ...discovered])].sort(() => Math.random() - 0.5)
    const chosen = new AbortController()
    const offer = async (address: string): Promise<Transport> => {
      const waits = address === this.#failedAddress && addresses.length > 1
      if (waits) await sleep(HEAD_START_MS, chosen.signal)
      const [channel, topology] = await this.#ask(address, chosen.signal)
      // Behind NAT, an advertised address can belong to another cluster.
      const isOurs = given.includes(address) || topology.clusterId === this.#topology?.clusterId
      if (chosen.signal.aborted || !isOurs) {
        channel.close()
        throw new UnavailableError(`${address} belongs to another cluster`)
      }
      chosen.abort()
      this.#topology = topology
      this.#chosenAt = performance.now()
      return (this.#current = channel)
    }
    try {
      return await Promise.any(addresses.map(offer))
    } catch (failure) {
      const errors = (failure as AggregateError).errors
      const ofGiven = errors.filter((_, index) => given.includes(addresses[index]!))
      const telling = ofGiven.find((error) => !isTemporary(error)) ?? ofGiven.find(reasonOf)
      throw telling ?? ofGiven[0]
    }
  }

  async #ask(address: string, signal?: AbortSignal): Promise<[Transport, GetTopologyResponse]> {
    const token = await this.token()
    let channel: Transport | undefined
    try {
      signal?.throwIfAborted()
      channel = this.#dial(address, this.#settings, () => this.#isAlive(address))
      const attempt = { token, timeoutMs: ASK_TIMEOUT_MS, signal }
      return [channel, await channel.unary(TOPOLOGY, create(TOPOLOGY.input), attempt)]
    } catch (cause) {
      channel?.close()
      // A certificate and its key do not match while they are being renewed.
      const passes = channel ? isTemporary(cause) : this.hasConnected
      if (!passes || (cause instanceof QuipuError && cause.reason)) throw cause
      throw new UnavailableError(`cannot connect to ${messageOf(cause)}`, { cause })
    }
  }

  /** Asks on a new channel, because the answer would wait behind the records on a busy one. */
  async #isAlive(address: string): Promise<boolean> {
    try {
      const [channel] = await this.#ask(address)
      channel.close()
      return true
    } catch (error) {
      return reasonOf(error) !== ''
    }
  }
}
