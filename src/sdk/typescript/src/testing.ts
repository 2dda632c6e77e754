/** Starts a Quipu server for the tests of an application. */

import { spawn } from 'node:child_process'
import { once } from 'node:events'
import { createInterface } from 'node:readline'

import { type Client, connect } from './client.ts'
import { messageOf, QuipuError } from './errors.ts'

/** Disposing of a server closes its clients, stops it, and deletes its data. */
export interface Server extends AsyncDisposable {
  readonly address: string
  connect(): Promise<Client>
  stop(): Promise<void>
}

/**
 * Starts an empty server on free ports: `quipu dev`, from the PATH or from `QUIPU_PROGRAM`. If
 * `QUIPU_TEST_SERVER` is set, all tests share the server at that address instead.
 */
export async function startServer({ nodes = 1 } = {}): Promise<Server> {
  const stack = new AsyncDisposableStack()
  const address = process.env.QUIPU_TEST_SERVER || (await spawnServer(nodes, stack))
  const stop = (): Promise<void> => stack.disposeAsync()
  return {
    address,
    connect: async () => stack.use(await connect(address, { tls: false })),
    stop,
    [Symbol.asyncDispose]: stop,
  }
}

async function spawnServer(nodes: number, stack: AsyncDisposableStack): Promise<string> {
  // The server stops at the end of its input, that is, even if this process is killed.
  const options = ['dev', `--nodes=${nodes}`, '--port=0', '--output=json', '--stop-with-input']
  const program = process.env.QUIPU_PROGRAM || 'quipu'
  const server = spawn(program, options, { stdio: ['pipe', 'pipe', 'inherit'] })
  await once(server, 'spawn').catch((cause: unknown) => {
    const remedy = 'install quipu, or set QUIPU_PROGRAM to its path'
    throw new QuipuError(`cannot start the server: ${messageOf(cause)}: ${remedy}`, { cause })
  })
  const exit = once(server, 'exit')
  stack.defer(async () => {
    server.stdin.end()
    const [code, signal] = await exit
    if (code !== 0) throw new QuipuError(`the server has failed with ${code ?? signal}`)
  })
  for await (const line of createInterface(server.stdout)) {
    return (JSON.parse(line) as { servers: string[] }).servers.join(',')
  }
  throw new QuipuError('the server has not started: see its errors above')
}
