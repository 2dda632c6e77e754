// Logins, against the cluster with TLS that the environment names.

import assert from 'node:assert/strict'
import { X509Certificate } from 'node:crypto'
import { once } from 'node:events'
import { mkdtempDisposableSync, readFileSync, writeFileSync } from 'node:fs'
import { connect, createServer } from 'node:net'
import { tmpdir } from 'node:os'
import { join } from 'node:path'
import { pipeline } from 'node:stream'
import { after, test } from 'node:test'

import * as quipu from '../src/index.ts'

const { QUIPU_CA, QUIPU_TOKEN } = process.env
const skip = !QUIPU_CA && 'needs QUIPU_SERVER, QUIPU_CA and QUIPU_TOKEN'
const directory = mkdtempDisposableSync(join(tmpdir(), 'quipu-'))
after(() => directory.remove())

let files = 0
function save(content) {
  const file = join(directory.path, `${files++}`)
  writeFileSync(file, content)
  return file
}

test('files work as editors and shells save them', { skip }, async () => {
  const [ca, token] = [QUIPU_CA, QUIPU_TOKEN].map((file) => readFileSync(file, 'utf8'))
  for (const change of [
    (text) => `\ufeff${text.replaceAll('\n', '\r\n')}`,
    (text) => text.replace(/^/gm, '  '),
    (text) => text.replaceAll('\n', '\r'),
    (text) => Buffer.from(`\ufeff${text}`, 'utf16le'),
    (text) => Buffer.from(`\ufeff${text}`, 'utf16le').swap16(),
  ]) {
    const files = { ca: save(change(ca)), token: save(change(token)) }
    await using client = await quipu.connect('', files)
    await client.createTopic('typescript-logins', { existOk: true })
  }
  await (await quipu.connect('', { token: `"Bearer ${token.trim()}"` })).close()
})

test('an unusable login names its cause, and no secret', { skip }, async () => {
  const ca = readFileSync(QUIPU_CA, 'utf8')
  for (const [options, name, message] of [
    [{ ca: save(new X509Certificate(ca).raw) }, 'InvalidArgumentError', /binary, like DER/],
    [{ ca: save(ca.slice(0, 200)) }, 'InvalidArgumentError', /damaged or incomplete/],
    [{ ca: QUIPU_TOKEN }, 'InvalidArgumentError', /has no certificate/],
    [{ ca: 'system', timeoutMs: 4000 }, 'UnavailableError', /certificate/],
    [{ token: 'secret' }, 'PermissionDeniedError', /^(?!.*secret).*ENOENT/],
    [{ token: 'quipu_nobody_0123456789abcdef' }, 'PermissionDeniedError', /token/],
  ]) {
    await assert.rejects(quipu.connect('', options), { name, message })
  }
})

test('a certificate must name the address', { skip }, async () => {
  const port = process.env.QUIPU_SERVER.split(':').at(-1)
  await using proxy = createServer((socket) => {
    pipeline(socket, connect(port, '127.0.0.1'), socket, () => {})
  })
  await once(proxy.listen(0, '127.0.0.2'), 'listening')
  const connected = quipu.connect(`127.0.0.2:${proxy.address().port}`, { timeoutMs: 4000 })
  await assert.rejects(connected, /127.0.0.2 is not in the cert/)
})
