// What the tests of the console share: the browser, the parts of a page, and calls beside it.
//
// `console.rs` starts the nodes, and sets these variables:
//
// * NODES has the address of each node, and PIDS the id of its process, separated by spaces.
// * TOKEN is that of the administrator, or empty for nodes without TLS.
// * PROGRAM is the path of `quipu`, and CA that of the certificate with which it trusts the nodes.
//
// If SCREENSHOTS names a directory, a test that fails saves a picture of its page there.

const assert = require('node:assert/strict')
const { createHash, randomBytes } = require('node:crypto')
const runner = require('node:test')
const { setTimeout: sleep } = require('node:timers/promises')
const { chromium, request } = require('playwright-core')

const { TOKEN, PROGRAM, SCREENSHOTS } = process.env
const NODES = process.env.NODES.split(' ')
const PIDS = process.env.PIDS.split(' ').map(Number)
const [NODE] = NODES
const PHONE = { width: 390, height: 800 }
const DESKTOP = { width: 1280, height: 800 }
// A name of this machine. Unlike its address, the browser does not trust it without TLS.
const HOST = 'log-1'
// The limit of each wait. Only a test that fails takes this long.
const TIMEOUT_MS = Number(process.env.TIMEOUT_MS ?? 120_000)
// The browser reports each failed request as an error. Tests provoke them.
const FAILED_REQUEST = /^Failed to load resource/

let launched, api
runner.after(async () => {
  await (await launched)?.close()
  await (await api)?.dispose()
})

// Declares a test with a page of its own, which `run` receives together with `partsOf(page)`. The
// page is signed in with `token`, unless that is null. Further options are those of Playwright's
// contexts. The test also fails on errors in the page.
function test(name, run, { token = TOKEN, ...options } = {}) {
  runner.test(name, async () => {
    const browser = await (launched ??= chromium.launch({
      executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
      args: ['--disable-background-networking', `--host-resolver-rules=MAP ${HOST} 127.0.0.1`],
    }))
    const origins = token === null ? [] : NODES.map(origin =>
      ({ origin, localStorage: [{ name: 'token', value: token }] }))
    const context = await browser.newContext({
      ignoreHTTPSErrors: true, viewport: DESKTOP, storageState: { origins }, ...options,
    })
    context.setDefaultTimeout(TIMEOUT_MS)
    const errors = []
    context.on('weberror', event => errors.push(event.error().stack))
    context.on('console', message => message.type() === 'error'
      && !FAILED_REQUEST.test(message.text()) && errors.push(message.text()))
    const page = await context.newPage()
    try {
      await run({ page, ...partsOf(page) })
      assert.deepEqual(errors, [])
    } catch (error) {
      const text = await page.locator('html').innerText()
      console.log(`${page.url()} shows:\n${text.slice(0, 3000)}\n${errors.join('\n')}`)
      if (SCREENSHOTS) await page.screenshot({ path: `${SCREENSHOTS}/${name.slice(0, 60)}.png` })
      throw error
    } finally {
      await context.close()
    }
  })
}

// Returns functions that find and use the parts of a page.
function partsOf(page) {
  const button = name => page.getByRole('button', { name, exact: true })
  const dialog = page.locator('dialog').last()
  // Fails if the page or its dialog scrolls sideways.
  const fits = async () => {
    const excess = await page.locator('html, dialog').evaluateAll(elements =>
      Math.max(...elements.map(element => element.scrollWidth - element.clientWidth)))
    assert.equal(excess, 0, `${page.url()} is ${excess} pixels too wide`)
  }
  return {
    button,
    dialog,
    fits,
    heading: text => page.locator('main h1', { hasText: text }).waitFor(),
    field: label => dialog.getByLabel(label),
    row: text => page.locator('main tbody tr', { hasText: text }),
    // Waits for the screen of the address, because the former screen can have the same controls.
    open: async (path, node = NODE) => {
      await page.goto(`${node}/#${path}`)
      await page.locator(`main[data-key="#${path}"]`).waitFor()
    },
    submit: async name => {
      await fits()
      await dialog.getByRole('button', { name, exact: true }).click()
      await dialog.waitFor({ state: 'detached' })
    },
    // Waits for an error in the dialog, and closes the dialog.
    refusal: async text => {
      await dialog.getByRole('alert').filter({ hasText: text }).waitFor()
      await fits()
      await button(/^(Cancel|Close)$/).click()
      await dialog.waitFor({ state: 'detached' })
    },
    // Lets the node serve the next request to a URL, but keeps the response from the page.
    loseResponse: url => page.route(url, async route => {
      await route.fetch({ timeout: TIMEOUT_MS })
      await route.abort('connectionreset')
    }, { times: 1 }),
  }
}

// Makes a call beside the browser, as the administrator by default. An error has a `code`.
async function call(method, data = {}, { node = NODE, token = TOKEN } = {}) {
  api ??= request.newContext({ ignoreHTTPSErrors: true, timeout: TIMEOUT_MS })
  const headers = { 'connect-timeout-ms': '30000', 'quipu-read-standby': 'on' }
  if (token) headers.authorization = `Bearer ${token}`
  const response = await (await api).post(`${node}/quipu.v1.${method}`, { data, headers })
  const body = await response.json()
  if (response.ok()) return body
  throw Object.assign(new Error(`${method}: ${body.message}`), { code: body.code })
}

// Stores values, which are texts or buffers, in one batch.
const produce = (topic, partition, values, options) => call('LogService/Produce', {
  topic,
  partition,
  batch: { records: values.map(value => ({ value: Buffer.from(value).toString('base64') })) },
}, options)

// Creates a user with grants like `read orders*` or `monitor`, and returns its token.
async function createUser(name, ...granted) {
  const token = `quipu_${name}_${randomBytes(16).toString('hex')}`
  const grants = granted.map(text => text.split(' '))
    .map(([permission, name]) => ({ permission: `PERMISSION_${permission.toUpperCase()}`, name }))
  const sha256 = createHash('sha256').update(token).digest('base64')
  await call('UserService/CreateUser', { name, grants, tokens: [{ sha256 }] })
  return token
}

// Repeats `check` until its result is truthy, and returns that.
async function until(check) {
  for (const end = Date.now() + TIMEOUT_MS; Date.now() < end; await sleep(50)) {
    const result = await check()
    if (result) return result
  }
  assert.fail(`this has not become true: ${check}`)
}

// Stops processes as a frozen machine would, until `action` has ended.
async function whileFrozen(pids, action) {
  pids.forEach(pid => process.kill(pid, 'SIGSTOP'))
  try {
    await action()
  } finally {
    pids.forEach(pid => process.kill(pid, 'SIGCONT'))
  }
}

const createTopic = (name, partition_count = 1, config = {}) =>
  call('TopicService/CreateTopic', { name, partition_count, config })

// Creates a group that starts at the first record, or a queue that owns its topic.
const createGroup = (name, topics, more = {}) => call('GroupService/CreateGroup',
  { name, topics, start: { boundary: 'LOG_BOUNDARY_EARLIEST' }, ...more })
const createQueue = (name, more = {}) => call('GroupService/CreateGroup',
  { name, mode: 'GROUP_MODE_QUEUE', own_topic: { partition_count: 1 }, ...more })

const numbered = (prefix, start, end) =>
  Array.from({ length: end - start }, (_, n) => `${prefix}${start + n}`)

module.exports = {
  DESKTOP, HOST, NODE, NODES, PHONE, PIDS, PROGRAM, TIMEOUT_MS, TOKEN,
  call, createGroup, createQueue, createTopic, createUser, numbered, partsOf, produce, test, until,
  whileFrozen,
}
