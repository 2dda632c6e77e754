// The features of the library against a real node.

import assert from 'node:assert/strict'
import { spawn } from 'node:child_process'
import { randomBytes } from 'node:crypto'
import { once } from 'node:events'
import { readFileSync } from 'node:fs'
import { after, test } from 'node:test'
import { setTimeout as sleep } from 'node:timers/promises'

import * as quipu from '../src/index.ts'
import { formatPosition, parsePosition } from '../src/position.ts'
import { startServer } from '../src/testing.ts'
import { LogService } from '../v1/log_pb.js'
import { QueueService } from '../v1/queue_pb.js'
import { TopicService } from '../v1/topic_pb.js'

const server = await startServer()
after(() => server.stop())
const logged = []
const log = (line) => logged.push(line)
const connect = (options) =>
  quipu.connect(server.address, { tls: false, logger: { warn: log, error: log }, ...options })
const client = await connect()
after(() => client.close())

let topics = 0
async function newTopic(options = {}, values = []) {
  const topic = client.topic(`topic${topics++}`, quipu.text)
  await client.createTopic(topic.name, options)
  for (const value of values) await topic.send({ value })
  return topic
}

async function newQueue(values) {
  const { name } = await newTopic({}, values)
  await client.createQueue(name, { topics: [name] })
  return name
}

const valuesOf = (records) => Array.fromAsync(records, (record) => record.value)
const noise = (length) => randomBytes(length / 2).toString('hex')

test('mistakes that only a compiler would find are named', async () => {
  const topic = await newTopic()
  for (const [call, message] of [
    [() => client.createTopic('t', { numPartitions: 3 }), /no option numPartitions.*partitions/],
    [() => client.createQueue('q'), /must be an object.*topics/],
    [() => client.work('q', {}, () => {}), /must be an object/],
    [() => client.work('q', () => {}, { concurrency: '8' }), /not '8'/],
    [() => client.topic('t', quipu.json), /json\(\)/],
    [() => topic.consume({ groupId: 'g' }), /no option groupId/],
    [() => topic.send({ value: 'v', partition: 0 }), /send\(record, { partition }\)/],
    [() => quipu.connect([server.address]), /one string/],
  ]) {
    await assert.rejects(async () => call(), { name: 'InvalidArgumentError', message })
  }
})

test('a handler can throw any value', async () => {
  const queue = await newQueue(['a', 'b'])
  const stopping = new AbortController()
  const failures = [Object.create(null), new Error('outer', { cause: 'the inner cause' })]
  const handler = () => {
    if (failures.length === 1) stopping.abort()
    throw failures.shift()
  }
  await client.work(queue, handler, { signal: stopping.signal })
  assert.match(logged.join(), /null prototype[^]*the inner cause/)
})

test('a program ends although it has left a consumer suspended', async () => {
  const { name } = await newTopic({}, ['a'])
  const program = `
    import { connect } from '${new URL('../src/index.ts', import.meta.url)}'
    const client = await connect('${server.address}', { tls: false, timeoutMs: 5000 })
    await client.topic('${name}').consume({ group: '${name}' }).next()
    await client.close()`
  const options = { timeout: 60_000, stdio: 'ignore' }
  const child = spawn(process.execPath, ['--input-type=module', '--eval', program], options)
  assert.deepEqual(await once(child, 'exit'), [0, null])
})

test('positions have the text form of all libraries', () => {
  const file = new URL('../../../../proto/positions.json', import.meta.url)
  const { valid, invalid } = JSON.parse(readFileSync(file))
  for (const { text, canonical = text, offsets } of valid) {
    assert.equal(formatPosition(parsePosition(text)), canonical)
    assert.deepEqual(Object.keys(parsePosition(text).offsets), Object.keys(offsets))
  }
  for (const text of invalid) assert.throws(() => parsePosition(text), quipu.InvalidArgumentError)
})

test('keys go to the partitions that the node would choose', async () => {
  const topic = await newTopic({ partitions: 7 })
  for (let length = 0; length < 20; length++) {
    const record = { key: randomBytes(length), value: '' }
    const byNode = await topic.send(record, { messageId: `${length}` })
    assert.equal((await topic.send(record)).partition, byNode.partition)
  }
})

test('a record keeps all its parts, and the buffers of the caller are free', async () => {
  const topic = client.topic((await newTopic()).name)
  const value = Buffer.from('cup')
  const headers = [['a', Buffer.from('1')], ['null', null], ['a', Buffer.alloc(0)]]
  const sent = topic.send({ key: '', value, headers, eventTime: new Date(0) })
  value.fill(0)
  await Promise.all([sent, topic.send({ value: null, headers: { b: '2' } })])
  const [first, second] = await Array.fromAsync(topic.replay())
  assert.deepEqual([first.key, `${first.value}`], [Buffer.alloc(0), 'cup'])
  assert.deepEqual([first.headers, first.eventTime], [headers, new Date(0)])
  assert.deepEqual([second.key, second.value, second.eventTime], [null, null, undefined])
  assert.deepEqual(second.headers, [['b', Buffer.from('2')]])
})

test('a codec types the values, and its error names the record', async () => {
  const topic = await newTopic({}, ['{"cups":2}', 'no JSON'])
  const reader = client.topic(topic.name, quipu.json()).replay()
  const seen = []
  const read = async () => {
    for await (const { value } of reader) seen.push(value)
  }
  await assert.rejects(read, /cannot decode the record of topic\d+\/0 at offset 1/)
  assert.deepEqual(seen, [{ cups: 2 }])
  assert.match(reader.position, /^0:1@/)
})

test('invalid arguments are refused, and store nothing', async () => {
  const topic = await newTopic()
  for (const call of [
    () => topic.send('cup'),
    () => topic.send({ value: undefined }),
    () => client.topic(topic.name).send({ value: { cups: 2 } }),
    () => topic.send({ key: 7, value: '' }),
    () => topic.send({ value: '', eventTime: new Date(NaN) }),
    () => topic.send({ value: '' }, { partition: -1 }),
    () => topic.send({ value: '' }, { messageId: '' }),
    () => topic.append([{ value: '' }], {}),
    () => topic.follow({ start: '0:1' }),
    () => topic.producer({ deliveryTimeoutMs: 300_000 }),
    () => client.work(topic.name, () => {}, { concurrency: 0 }),
    () => quipu.connect('http://localhost:7401'),
  ]) {
    await assert.rejects(call, quipu.InvalidArgumentError, `${call}`)
  }
  await assert.rejects(client.topic('missing').send({ value: '' }), quipu.NotFoundError)
  assert.deepEqual(await valuesOf(topic.replay()), [])
})

test('an oversized record fails alone, and a flush reports it once', async () => {
  const topic = await newTopic({ settings: { 'max.record.bytes': '1024' } })
  await using producer = await topic.producer()
  const values = ['a', 'b', noise(2000), 'c', 'd']
  const deliveries = await Promise.all(values.map((value) => producer.send({ value })))
  await assert.rejects(producer.flush(), ({ failed: [failed], failedCount }) => {
    assert.deepEqual([failedCount, failed.error.reason], [1, 'RECORD_TOO_LARGE'])
    return `${failed.record.value}` === values[2]
  })
  await assert.rejects(deliveries[2].stored, quipu.InvalidArgumentError)
  assert.deepEqual(await deliveries[4].stored, { partition: 0, offset: 3 })
  assert.deepEqual(await valuesOf(topic.replay()), ['a', 'b', 'c', 'd'])
})

test('closing the client delivers the buffers, and reports their failures', async () => {
  const topic = await newTopic()
  const other = await connect()
  const producer = await other.topic(topic.name).producer({ bufferBytes: 1000 })
  for (let number = 0; number < 1000; number++) await producer.send({ value: `${number}` })
  await producer.send({ value: 'nowhere' }, { partition: 9 })
  await assert.rejects(other.close(), { name: 'DeliveryError', failedCount: 1 })
  await assert.rejects(producer.send({ value: '' }), quipu.ClosedError)
  assert.equal((await valuesOf(topic.replay())).length, 1000)
})

test('a producer continues in a topic that is created again', async () => {
  const topic = await newTopic({}, ['old'])
  await client.call(TopicService.method.deleteTopic, { name: topic.name })
  await client.createTopic(topic.name)
  await topic.send({ value: 'new' })
  assert.deepEqual(await valuesOf(topic.replay()), ['new'])
})

test('without a cluster, a record is unavailable and not in doubt', async () => {
  const gone = await startServer()
  await using other = await quipu.connect(gone.address, { tls: false, timeoutMs: 5000 })
  await other.createTopic('orders')
  const producer = await other.topic('orders').producer({ deliveryTimeoutMs: 300 })
  await gone.stop()
  const delivery = await producer.send({ value: 'cup' })
  await assert.rejects(delivery.stored, quipu.UnavailableError)
  await assert.rejects(producer.close(), quipu.DeliveryError)
})

test('a message id stores a record once', async () => {
  const topic = await newTopic()
  const send = (value) => topic.send({ value }, { messageId: 'order-1' })
  assert.deepEqual(await send('cup'), await send('cup'))
  await assert.rejects(send('pot'), { name: 'ConflictError', reason: 'ID_REUSED' })
})

test('of racing conditional appends, one succeeds', async () => {
  const topic = await newTopic({ partitions: 3 })
  const events = ['created', 'paid'].map((value) => ({ key: 'order-1', value }))
  const stored = await topic.append(events, { ifAbsent: true })
  assert.deepEqual(stored.map((it) => it.offset), [0, 1])
  const history = topic.replay({ key: 'order-1' })
  assert.deepEqual(await valuesOf(history), ['created', 'paid'])
  const append = () => topic.append(events.slice(1), { unchangedSince: history.position })
  const results = await Promise.allSettled([append(), append(), append()])
  const failures = results.flatMap((it) => it.reason?.name ?? [])
  assert.deepEqual(failures, ['ConditionFailedError', 'ConditionFailedError'])
})

test('a replay begins at an offset, a time or a position, and survives a break', async () => {
  const topic = await newTopic({}, ['a', 'b'])
  await sleep(5)
  const time = new Date()
  await topic.send({ value: 'c' })
  assert.deepEqual(await valuesOf(topic.replay({ start: 1 })), ['b', 'c'])
  assert.deepEqual(await valuesOf(topic.replay({ start: time })), ['c'])
  assert.deepEqual(await valuesOf(topic.replay({ end: time })), ['a', 'b'])
  const reader = topic.replay()
  for await (const { value } of reader) if (value === 'a') break
  assert.deepEqual(await valuesOf(topic.replay({ position: reader.position })), ['b', 'c'])
  assert.deepEqual(await valuesOf(reader), ['b', 'c'])
  await client.call(TopicService.method.deleteTopic, { name: topic.name })
  await client.createTopic(topic.name)
  const stale = topic.replay({ position: reader.position })
  await assert.rejects(valuesOf(stale), quipu.StalePositionError)
})

test('the latest record of a key has the position for an append', async () => {
  const topic = await newTopic({ partitions: 3 })
  const absent = await topic.latest('alice', { inKeyPartition: true })
  assert.equal(absent.record, undefined)
  await topic.append([{ key: 'alice', value: 'cup' }], { unchangedSince: absent.position })
  assert.equal((await topic.latest('alice')).record.value, 'cup')
  const history = topic.replay({ key: 'alice', inKeyPartition: true })
  assert.deepEqual(await valuesOf(history), ['cup'])
  assert.match(history.position, /^\d:1@/)
})

test('a time can be an event time, and a plain one warns if that may be meant', async () => {
  const topic = await newTopic()
  const ago = (hours) => new Date(Date.now() - hours * 3_600_000)
  for (const hours of [9, 5, 1]) await topic.send({ value: `${hours}`, eventTime: ago(hours) })
  const between = { start: { eventTime: ago(6) }, end: { eventTime: ago(2) } }
  assert.deepEqual(await valuesOf(topic.replay(between)), ['5'])
  for (const [start, warnings] of [[{ appendTime: ago(6) }, 0], [ago(6), 1]]) {
    assert.deepEqual(await valuesOf(topic.replay({ start })), ['9', '5', '1'])
    assert.equal(logged.filter((line) => line.includes('name the clock')).length, warnings)
  }
})

test('a signal ends a follower quietly, and a replay with an error', async () => {
  const topic = await newTopic({}, ['old'])
  const stop = new AbortController()
  const follower = await topic.follow({ signal: stop.signal })
  await topic.send({ value: 'new' })
  const seen = []
  for await (const { value } of follower) stop.abort(void seen.push(value))
  assert.deepEqual(seen, ['new'])
  await assert.rejects(valuesOf(topic.replay({ signal: stop.signal })), { name: 'AbortError' })
})

test('batches say when a follower has caught up', async () => {
  const topic = await newTopic({ partitions: 2 })
  for (const partition of [0, 1]) await topic.send({ value: 'old' }, { partition })
  const batches = (await topic.follow({ start: 'earliest' })).batches()
  const next = async () => (await batches.next()).value
  assert.equal((await next()).isCaughtUp, false)
  const { isCaughtUp, position } = await next()
  assert.deepEqual([isCaughtUp, position.split('@')[0]], [true, '0:1,1:1'])
  await batches.return()
  for await (const batch of (await topic.follow({ position })).batches()) {
    assert.deepEqual(batch, { records: [], position, isCaughtUp: true })
    break
  }
})

test('close waits for the current record of a consumer, and commits it', async () => {
  const topic = await newTopic({}, ['a', 'b', 'c'])
  const seen = []
  for (let run = 0; run < 3; run++) {
    const other = await connect()
    let closed
    for await (const { value } of other.topic(topic.name).consume({ group: topic.name })) {
      closed = other.close()
      await sleep(50)
      seen.push(`${value}`)
    }
    await closed
  }
  assert.deepEqual(seen, ['a', 'b', 'c'])
})

test('a worker finishes, retries, postpones and rejects jobs', async () => {
  const queue = await newQueue(['cup', 'pot', 'later', 'unicorn'])
  const stop = new AbortController()
  const seen = []
  const handler = ({ value, attempt }) => {
    const isFirst = !seen.includes(`${value} 1`)
    if (seen.push(`${value} ${attempt}`) === 6) stop.abort()
    if (value === 'unicorn') throw new quipu.Reject('no such product')
    if (value === 'pot' && isFirst) throw undefined
    if (value === 'later' && isFirst) throw new quipu.Retry(10)
  }
  await client.work(queue, handler, { codec: quipu.text, signal: stop.signal })
  assert.deepEqual(seen.sort(), ['cup 1', 'later 1', 'later 1', 'pot 1', 'pot 2', 'unicorn 1'])
  const filter = { group: queue, retrying: true }
  const { records } = await client.call(QueueService.method.listFailedRecords, { filter })
  assert.deepEqual(records.map((it) => [it.error, it.isDead]), [['no such product', true]])
})

test('a worker keeps its lease until the processing timeout', async () => {
  const queue = await newQueue(['hangs'])
  const stop = new AbortController()
  const signals = []
  const handler = ({ signal }) => {
    if (signals.push(signal) === 1) return new Promise(() => {})
    stop.abort()
  }
  const options = { concurrency: 2, leaseMs: 3000, processingTimeoutMs: 4000, signal: stop.signal }
  await client.work(queue, handler, options)
  assert.match(signals[0].reason.message, /processingTimeoutMs of 4000/)
  assert(!logged.some((line) => line.includes(`${queue}/0`) && line.includes('lease')), `${logged}`)
})

test('a stop returns prefetched jobs, and no job runs twice', async () => {
  const { name } = await newTopic()
  await client.createQueue(name, { topics: [name] })
  await Promise.all(Array.from({ length: 600 }, () => client.topic(name).send({ value: '' })))
  const seen = []
  for (const count of [300, 600]) {
    const stop = new AbortController()
    const handler = (job) => seen.push([job.offset, job.attempt]) === count && stop.abort()
    await client.work(name, handler, { signal: stop.signal })
  }
  const expected = Array.from({ length: 600 }, (_, offset) => [offset, 1])
  assert.deepEqual(seen.sort((one, other) => one[0] - other[0]), expected)
})

test('an existing group is accepted only if it is of the same kind', async () => {
  const queue = await newQueue([])
  const options = { topics: [queue], existOk: true }
  await client.createQueue(queue, options)
  await assert.rejects(client.createQueue(queue, { topics: [queue] }), quipu.AlreadyExistsError)
  await assert.rejects(client.createGroup(queue, options), quipu.ConflictError)
  await assert.rejects(client.topic(queue).consume({ group: queue }).next(), quipu.ConflictError)
  await assert.rejects(client.work('missing', () => {}), quipu.NotFoundError)
})

test('any stream of the API can be opened', async () => {
  const { name: topic } = await newTopic()
  const stream = await client.stream(LogService.method.produceStream)
  stream.send({ requestId: 7n, produce: { topic, partition: 0, batch: { records: [{}] } } })
  stream.end()
  const [response] = await Array.fromAsync(stream)
  assert.deepEqual([response.requestId, response.outcome.case], [7n, 'produced'])
})
