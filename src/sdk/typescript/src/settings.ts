/**
 * The settings of a client, from its options and the environment. No error contains a path or a
 * token, because users give one in place of the other.
 */

import { X509Certificate } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { checkServerIdentity, createSecureContext } from 'node:tls'

import { ChannelCredentials } from '@grpc/grpc-js'

import { checked, InvalidArgumentError, messageOf } from './errors.ts'

const ADDRESS = /^([\w.-]+|\[[\da-f:.]+\])(?::(\d+))?$/i

/** Receives the failures that the client handles itself. `console`, pino and winston all fit. */
export interface Logger {
  warn(message: string): void
  error(message: string): void
}

export interface ConnectOptions {
  /** Enables TLS, and trusts this file: the cluster's `ca.crt`, or `system`. `QUIPU_CA`. */
  ca?: string
  /**
   * A token, a file with one, or a function that returns one. `QUIPU_TOKEN`. The file and the
   * function are read for each call, so the token can be renewed. A token implies TLS.
   */
  token?: string | (() => string | Promise<string>)
  /** The file with a client certificate. `QUIPU_CLIENT_CERT`. Each new connection reads it. */
  clientCert?: string
  /** The file with its key, unless the certificate's file contains it. `QUIPU_CLIENT_KEY`. */
  clientKey?: string
  /** With `false`, the client uses no TLS and does not log in, whatever the environment says. */
  tls?: false
  /** How long a call is retried while the cluster is unavailable. The default is 30 seconds. */
  timeoutMs?: number
  /** The default is `console`. */
  logger?: Logger
}

export class Settings {
  readonly addresses: string[]
  readonly timeoutMs: number
  readonly logger: Logger
  /** True if a login that the cluster refuses may be replaced while the client runs. */
  readonly isLoginRenewable: boolean
  readonly #login: Pick<ConnectOptions, 'ca' | 'token' | 'clientCert' | 'clientKey'>

  constructor(servers: string | undefined, options: ConnectOptions) {
    this.addresses = parseServers(servers || variable('QUIPU_SERVER') || '127.0.0.1')
    this.timeoutMs = checked('timeoutMs', options.timeoutMs ?? 30_000, 1)
    this.logger = options.logger ?? console
    const login = {
      ca: options.ca ?? variable('QUIPU_CA'),
      token: options.token ?? variable('QUIPU_TOKEN'),
      clientCert: options.clientCert ?? variable('QUIPU_CLIENT_CERT'),
      clientKey: options.clientKey ?? variable('QUIPU_CLIENT_KEY'),
    }
    this.#login = options.tls === false ? {} : login
    const { token, clientCert } = this.#login
    this.isLoginRenewable = token ? typeof token !== 'string' || !isToken(token) : !!clientCert
  }

  /** Returns the present token, if the client has one. */
  async token(): Promise<string | undefined> {
    const source = this.#login.token
    if (!source) return undefined
    let text = typeof source === 'string' ? source : await source()
    if (text === source && !isToken(text)) text = readText('the file with the token', text)
    if (/^[!-~]+$/.test(bare(text))) return bare(text)
    throw new InvalidArgumentError('a token must be one word of ASCII characters')
  }

  /** Reads the files for a new connection to a host. */
  credentials(host: string): ChannelCredentials {
    const { ca, token, clientCert, clientKey } = this.#login
    const keyFile = clientKey || clientCert
    // A token is never sent without TLS.
    if (!ca && !token && !clientCert) return ChannelCredentials.createInsecure()
    try {
      const files = {
        ca: ca && ca.toLowerCase() !== 'system' ? readAuthorities(ca) : undefined,
        cert: clientCert ? readPem('the client certificate', clientCert) : undefined,
        key: clientCert && keyFile ? readPem('the key of the certificate', keyFile) : undefined,
      }
      return ChannelCredentials.createFromSecureContext(createSecureContext(files), {
        checkServerIdentity: (_, certificate) => checkServerIdentity(host, certificate),
      })
    } catch (cause) {
      throw new InvalidArgumentError(`cannot set up TLS: ${messageOf(cause)}`)
    }
  }
}

function parseServers(servers: string): string[] {
  if (typeof servers !== 'string') {
    throw new InvalidArgumentError('the servers must be one string, as "log-1:7401,log-2:7401"')
  }
  if (/@|quipu_\S+_[\da-f]{16}|eyJ|whsec_|PRIVATE KEY/.test(servers)) {
    throw new InvalidArgumentError('invalid server: use HOST:PORT, without a user or a secret')
  }
  const listed = servers.replace(/[,\s]+$/, '').split(',')
  return listed.map((server) => {
    const [, host, port = '7401'] = ADDRESS.exec(server.trim()) ?? []
    if (host && Number(port) > 0 && Number(port) < 65_536) return `${host}:${port}`
    const shown = JSON.stringify(server)
    throw new InvalidArgumentError(`invalid server ${shown}: use HOST:PORT, as "log-1:7401"`)
  })
}

function variable(name: string): string {
  return unquoted(process.env[name] ?? '')
}

/** Removes the space and the quotes around a value. `docker run --env-file` keeps both. */
function unquoted(text: string): string {
  return text.trim().replace(/^(["'])\s*(.*?)\s*\1$/s, '$2')
}

/** Removes what is often pasted with a token. */
function bare(token: string): string {
  return unquoted(token).replace(/^bearer\s+/i, '')
}

function isToken(tokenOrFile: string): boolean {
  return /^(quipu_|eyJ)/.test(bare(tokenOrFile)) && !bare(tokenOrFile).endsWith('.token')
}

function readText(what: string, file: string): string {
  let bytes: Buffer
  try {
    bytes = readFileSync(file)
  } catch (cause) {
    throw new InvalidArgumentError(`cannot read ${what}: ${(cause as NodeJS.ErrnoException).code}`)
  }
  // PowerShell writes UTF-16 with a byte order mark.
  const encoding = bytes[0] === 0xff ? 'utf-16le' : bytes[0] === 0xfe ? 'utf-16be' : 'utf-8'
  const text = new TextDecoder(encoding).decode(bytes)
  if (!text.includes('\0')) return text
  throw new InvalidArgumentError(
    `${what} is binary, like DER, or UTF-16 without a byte order mark: save it as UTF-8 text`,
  )
}

/** Reads a PEM file. OpenSSL silently skips a block that is indented, or follows other text. */
function readPem(what: string, file: string): string {
  const lines = readText(what, file).replaceAll('-----BEGIN ', '\n$&').split(/[\r\n]/)
  return lines.flatMap((line) => line.trim() || []).join('\n') + '\n'
}

function readAuthorities(file: string): string[] {
  const blocks = readPem('the CA file', file).split(/(?=-----BEGIN )/)
  const certificates = blocks.filter((block) => block.startsWith('-----BEGIN CERTIFICATE'))
  if (certificates.length === 0) {
    throw new InvalidArgumentError('the CA file has no certificate: use the ca.crt of the cluster')
  }
  try {
    return certificates.map((block) => new X509Certificate(block).toString())
  } catch {
    throw new InvalidArgumentError('a certificate in the CA file is damaged or incomplete')
  }
}
