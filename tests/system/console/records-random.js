// Compares the view of records with `quipu consume`, for random searches, pauses and cut
// connections. SEED is the seed of the first of ROUNDS rounds, each of which has a new topic.

const assert = require('node:assert/strict')
const { execFile } = require('node:child_process')
const { once } = require('node:events')
const net = require('node:net')
const { promisify } = require('node:util')
const { NODE, PROGRAM, TOKEN, call, createTopic, test } = require('./browser.js')
const { randomOf } = require('./records-model.js')
const {
  column, eventually, hurry, loaded, nextMillisecond, setHidden, store, walk,
} = require('./records-parts.js')

const { SEED = '1', ROUNDS = '3', CA } = process.env
const PAGE_RECORDS = 100
const { host, hostname, port } = new URL(NODE)

// Runs a command line of `quipu consume`. Returns its records like `1@42`, the oldest one first.
async function consume(command) {
  const env = { PATH: process.env.PATH, QUIPU_SERVER: host, QUIPU_TOKEN: TOKEN, QUIPU_CA: CA }
  const script = command.replace(/^quipu /, '"$0" ')
  const { stdout } =
    await promisify(execFile)('bash', ['-c', script, PROGRAM], { env, maxBuffer: 1 << 28 })
  return stdout.split('\n').filter(Boolean).map(line => JSON.parse(line))
    .sort((a, b) => Date.parse(a.append_time) - Date.parse(b.append_time)
      || a.partition - b.partition || a.offset - b.offset)
    .map(({ partition, offset }) => `${partition}@${offset}`)
}

// Starts a proxy for the node. After `cutAfter(bytes)`, it passes on so many more bytes of
// responses, and then drops all connections.
async function startProxy() {
  const sockets = new Set()
  let left = Infinity
  const cut = () => sockets.forEach(socket => socket.destroy())
  const server = net.createServer({ noDelay: true }, browser => {
    const node = net.connect({ port, host: hostname, noDelay: true })
    for (const [socket, other] of [[browser, node], [node, browser]]) {
      sockets.add(socket)
      socket.on('error', () => other.destroy())
      socket.on('close', () => sockets.delete(socket) && other.destroy())
    }
    browser.pipe(node)
    node.on('data', data => {
      left -= data.length
      if (left >= 0) return browser.write(data)
      browser.write(data.subarray(0, left), cut)
      left = Infinity
      node.pause()
    })
  })
  await once(server.listen(0, '127.0.0.1'), 'listening')
  return {
    url: `https://127.0.0.1:${server.address().port}`,
    cutAfter: bytes => { left = bytes },
    [Symbol.dispose]: () => {
      server.close()
      cut()
    },
  }
}

for (let seed = BigInt(SEED); seed < BigInt(SEED) + BigInt(ROUNDS); seed++) {
  test(`the view has the records of quipu consume with QUIPU_SEED=${seed}`, async parts => {
    const { page, button, open } = parts
    const { below, pick } = randomOf(seed)
    const topic = `random-${seed}`
    const partitions = pick([1, 2, 3, 7])
    await createTopic(topic, partitions)
    const append = async count => {
      const records = Array.from({ length: count }, () => ({
        key: `k${below(3)}`,
        value: JSON.stringify({ total: below(100), word: pick(['red', 'green', "it's"]) }),
        headers: { region: pick(['eu', 'us']) },
      }))
      await store(topic, pick([undefined, below(partitions)]), records)
    }
    await append(1 + below(150))
    await nextMillisecond()
    const time = new Date().toISOString()
    await append(1 + below(150))
    using proxy = await startProxy()
    await page.addInitScript(token => { localStorage.token = token }, TOKEN)
    await open('topics', proxy.url)

    const search = () => ({
      ...pick([{}, { contains: pick(['red', "it's", 'k1', 'nothing']) }, { key: `k${below(3)}` },
        { filter: pick(['value.total >= 50', "region = 'eu' AND key <> 'k0'", "key = 'k2'"]) }]),
      ...pick([{}, {}, { partition: below(partitions) }]),
    })
    const compare = async options => {
      const words = Object.entries(options).map(([name, value]) => `--${name} "${value}"`).join(' ')
      const expected = await consume(`quipu consume ${topic} --until-end -o json ${words}`)
      const isNewestFirst = !options.from || options.from === '1h'
      const ordered = isNewestFirst ? expected.toReversed() : expected
      const shown = () => column(page, 'Partition', 'Offset')
      await eventually(page, shown, ordered.slice(0, PAGE_RECORDS))
      await eventually(page, () => page.getByRole('alert').allTextContents(), [])
      const command = await page.locator('footer code').textContent()
      assert.deepEqual(await consume(command),
        command.includes('--last') ? expected.slice(-PAGE_RECORDS) : expected, command)
      // The page repeats its requests, so one cut must not change any of the following pages.
      proxy.cutAfter(below(30_000))
      const link = isNewestFirst ? 'Older records' : 'Newer records'
      assert.deepEqual(await walk(page, link, 'Partition', 'Offset'), ordered)
    }
    const show = options => {
      const query = `${new URLSearchParams(options)}`
      console.log(`${partitions} partitions, ${query}`)
      return open(`topic/${topic}${query && `?${query}`}`, proxy.url)
    }

    const live = { ...search(), ...pick([{}, { from: '1h' }]) }
    await show(live)
    const toggle = button(/Live$|Paused$/)
    const actions = [
      () => append(1 + below(20)),
      () => append(1 + below(20)),
      () => append(1 + below(250)),
      () => toggle.click(),
      () => setHidden(page, below(2) === 0),
      () => proxy.cutAfter(below(20_000)),
      () => proxy.cutAfter(0),
    ]
    for (let step = 0; step < 14; step++) {
      await pick(actions)()
      await hurry(page)
      // Any delay is valid. Different ones let the next action meet the page in different states.
      await page.waitForTimeout(below(80))
      const shown = await column(page, 'Partition', 'Offset')
      assert.equal(new Set(shown).size, shown.length, `a record is repeated: ${shown}`)
    }
    await setHidden(page, false)
    if (await toggle.getAttribute('aria-pressed') === 'false') await toggle.click()
    await compare(live)

    const { offsets } = await call('LogService/ListOffsets',
      { topic, spec: { boundary: 'LOG_BOUNDARY_LATEST' } })
    const shortest = Math.min(...offsets.map(({ offset }) => offset))
    const fixed = { ...search(), from: pick(['earliest', time, `${below(shortest + 1)}`]) }
    await show(fixed)
    await loaded(page)
    await compare(fixed)
  })
}
