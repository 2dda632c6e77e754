// The logic of pages and values, without a browser.

const assert = require('node:assert/strict')
const { test } = require('node:test')
const { Model, randomOf } = require('./records-model.js')

const load = name => require(`../../../src/web/console/${name}.js`)
const { parsePosition, rewind } = load('position')
const { Reading, parseStart } = load('reading')
const { formatOf, formatsOf, lineOf, render, toBytes } = load('values')

const idsOf = records => records.map(({ partition, offset }) => `${partition}@${offset}`)
const hex = text => Uint8Array.fromHex(text.replaceAll(' ', ''))

async function read(model, options) {
  const reading = new Reading(model.describe(), options, () => {})
  await reading.update()
  return reading
}

// Returns the records of a page and of all on one side of it, the oldest one first.
async function walk(model, reading, side) {
  const records = [...reading.page.records]
  while (reading[side] > 0) {
    const { contains, from } = reading.options
    const cursor =
      side === 'older' ? { before: reading.position('start') } : { after: reading.position('end') }
    reading = await read(model, { contains, from, ...cursor })
    assert.deepEqual(reading.errors, [])
    records[side === 'older' ? 'unshift' : 'push'](...reading.page.records)
  }
  return records
}

test('pages have each record once, despite gaps, deletions, pauses and cut responses', async t => {
  // Backoffs take no time.
  t.mock.method(globalThis, 'setTimeout', (run, ms) => ms < 1000 ? void setImmediate(run) : 0)
  for (let seed = 0; seed < 25; seed++) {
    const { below, pick } = randomOf(seed)
    const model = new Model(pick([1, 2, 5, 30]))
    // No partition has two failures in a row.
    model.deliver = (text, log) => {
      log.isCut = !log.isCut && below(5) === 0
      return log.isCut ? text.slice(0, below(text.length)) : text
    }
    const contains = pick(['', 'common', 'rare'])
    const live = await read(model, { contains })
    const expected = () => idsOf(model.records.filter(({ value }) => value.includes(contains)))
    for (let step = 1; step <= 25; step++) {
      const partition = below(model.logs.length)
      const log = model.logs[partition]
      for (let n = pick([1, 5, 60, 300]); n > 0; n--) {
        model.append(partition, step, pick(['common', 'common', 'other', below(9) ? '' : 'rare']))
      }
      if (below(12) === 0) model.skip(partition)
      if (below(8) === 0) log.records = log.records.filter(() => below(4) === 0)
      if (below(15) === 0) log.start = Math.max(log.start, pick(log.records)?.offset ?? log.end)
      live.isPaused = below(3) === 0 && step < 25
      await live.update(model.describe())
    }
    // A page keeps the records that compaction removes while it shows them.
    const kept = new Set(expected())
    const walked = idsOf(await walk(model, live, 'older')).filter(id => kept.has(id))
    assert.deepEqual(walked, expected(), `live, seed ${seed}`)
    const newest = await read(model, { contains })
    assert.deepEqual(idsOf(newest.page.records), expected().slice(-100), `newest, seed ${seed}`)
    const oldest = await read(model, { contains, from: 'earliest' })
    assert.deepEqual(idsOf(await walk(model, oldest, 'newer')), expected(), `oldest, seed ${seed}`)
  }
})

test('a search finds the newest of many matches without reading them all', async () => {
  const model = new Model(1)
  for (let n = 0; n < 60_000; n++) model.append(0, 1, n < 30_000 ? 'match' : '')
  const { page } = await read(model, { contains: 'match' })
  assert.deepEqual([page.records[0].offset, page.records.length], [29_900, 100])
  assert.ok(model.sent < 8000 && model.requests < 30, `${model.sent} in ${model.requests} requests`)
})

test('a page of large records is short, and the next one continues it', async () => {
  const model = new Model(2)
  for (let n = 0; n < 6; n++) model.append(n % 2, n, 'x'.repeat(n % 2 ? 5 << 20 : 1))
  model.skip(1)
  for (const [options, side] of [[{}, 'older'], [{ from: 'earliest' }, 'newer']]) {
    const reading = await read(model, options)
    assert.ok(reading.page.records.length < 6)
    assert.deepEqual(idsOf(await walk(model, reading, side)), idsOf(model.records))
  }
})

test('a clock that was set back loses no record', async () => {
  const model = new Model(2)
  for (let n = 0; n < 900; n++) model.append(n % 2, n % 2 ? n : 1000 - n, '')
  const records = await walk(model, await read(model, {}), 'older')
  assert.deepEqual(idsOf(records).sort(), idsOf(model.records).sort())
})

test('a partition that fails or lacks a leader is named, and joins the page later', async () => {
  const model = new Model(3)
  for (let n = 0; n < 3; n++) model.append(n, n, '')
  model.logs[1].hasLeader = false
  model.deliver = (text, log) =>
    log === model.logs[2] ? '{"failed":{"code":"data_loss","message":"damaged"}}\n' : text
  const reading = await read(model, { from: 'earliest' })
  assert.deepEqual(idsOf(reading.page.records), ['0@0'])
  assert.match(`${reading.notes}`, /partition 1, where no leader/)
  assert.match(`${reading.errors}`, /partition 2: damaged/)
  assert.ok(reading.hasHoles)
  model.logs[1].hasLeader = true
  model.deliver = text => text
  await reading.update(model.describe())
  assert.deepEqual([idsOf(reading.page.records), reading.hasHoles], [['0@0', '1@0', '2@0'], false])
})

test('a live page names a failure for as long as it lacks records', async () => {
  const model = new Model(2)
  const failIn = (partition, code) => {
    model.deliver = (text, log) =>
      log === model.logs[partition] ? `{"failed":{"code":"${code}","message":"no"}}\n` : text
  }
  const append = async (reading, partition) => {
    model.append(partition, 1, '')
    await reading.update(model.describe())
    return [reading.page.records.length, reading.errors.length]
  }
  const live = await read(model, {})
  failIn(1, 'internal')
  assert.deepEqual(await append(live, 1), [0, 1])
  failIn(null)
  assert.deepEqual(await append(live, 0), [2, 0])
  failIn(1, 'data_loss')
  const damaged = await read(model, {})
  assert.deepEqual(await append(damaged, 0), [2, 1])
})

test('an invalid address is explained', async () => {
  const model = new Model(1)
  const errors = [
    [{ from: 'soon' }, /Invalid start/], [{ before: 'x' }, /invalid position/],
    [{ partition: '4' }, /no partition 4/], [{ partition: 'key' }, /Enter a key/],
  ]
  for (const [options, error] of errors) {
    assert.match(`${(await read(model, options)).errors}`, error)
  }
})

test('starts and positions are parsed', () => {
  const kinds = ['', 'earliest', '42', '0:1,1:2', '15m', 'event:1d', '2026-12-01T10:00:00Z', '5x']
  assert.deepEqual(kinds.map(text => parseStart(text).kind),
    ['newest', 'earliest', 'offset', 'position', 'age', 'age', 'time', 'invalid'])
  const topicId = '00000000-0000-0000-0000-000000000001'
  assert.deepEqual(parsePosition(`1:7@${topicId}.key-61.lost`),
    { offsets: new Map([[1, 7]]), topicId })
  const skips = [{ start: 10, end: 100 }, { start: 105, end: 200 }]
  assert.deepEqual([2, 3, 8, 9].map(count => rewind(203, count, skips)), [201, 200, 100, 9])
})

test('Protobuf is shown by field number, and only on request', () => {
  const messages = [
    ['089601 12026869 1a070801150000803f 20ffffffffffffffffff01 2a02ff00',
      '1: 150 2: "hi" 3 { 1: 1 2: 0x3f800000 } 4: 18446744073709551615 5: "\\377\\000"'],
    // These bytes are also valid UTF-8.
    ['0a04616e6e61', '1: "anna"'],
    // Confluent's header with the first message of schema 7, and with the indexes 1 and 0.
    ['0000000007 00 0801', '1: 1'],
    ['0000000007 040200 0802', '1: 2'],
  ]
  for (const [digits, text] of messages) {
    assert.notEqual(formatOf(hex(digits)), 'Protobuf')
    assert.equal(lineOf(hex(digits), formatOf(hex(digits), 'Protobuf')), text)
  }
  // The start of a PNG file, a message that lacks its end, and Avro behind a schema id.
  for (const digits of ['89504e470d0a1a0a', '0a05ff', '000000000708616e6e61']) {
    assert.ok(!formatsOf(hex(digits)).includes('Protobuf'))
  }
})

test('escaped text determines its bytes', () => {
  const { below, pick } = randomOf(1)
  const pieces = [...['\\', 'x41', 'é', '\0', '\r', '\u0085', '€'].map(toBytes), hex('e9')]
  for (let round = 0; round < 500; round++) {
    const bytes = new Uint8Array(
      Buffer.concat([hex('01'), ...Array.from({ length: below(6) }, () => pick(pieces))]))
    const parts = render(bytes, 'Text').text.match(/\\x..|\\\\|./gsu)
      .map(part => part.startsWith('\\x') ? hex(part.slice(2)) : toBytes(part.at(-1)))
    assert.deepEqual(new Uint8Array(Buffer.concat(parts)), bytes)
  }
})
