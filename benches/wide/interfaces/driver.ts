// Does one operation of the wide benchmark with the TypeScript library. See `drivers.py`.

import { readFileSync } from 'node:fs'
import { createInterface } from 'node:readline'

import { connect } from '../../../src/sdk/typescript/dist/index.js'

const [operation, address, name, , file, concurrency] = process.argv.slice(2)
const lines = readFileSync(file, 'utf8').split('\n').slice(0, -1)
const records = lines.map((line) => {
  const colon = line.indexOf(':')
  return { key: line.slice(0, colon), value: line.slice(colon + 1) }
})
const client = await connect(address)
const topic = client.topic(name)
let handled = 0

/** Counts a record, and ends the consumer or worker at the last one. */
function count(): void {
  if (++handled === records.length) client.stop()
}

async function read(loop: AsyncIterable<unknown>): Promise<void> {
  for await (const record of loop) if (record) count()
}

const operations: Record<string, () => Promise<void>> = {
  async produce() {
    await using producer = await topic.producer()
    for (const record of records) await producer.send(record)
    handled = records.length
  },
  async replay() {
    for await (const record of topic.replay()) if (record) handled++
  },
  search_key: () => read(topic.replay({ key: records[0].key })),
  replay_by_event_time: () => read(topic.replay({ start: { eventTime: new Date(1e12) } })),
  async history() {
    for (const { key } of records) for await (const _ of topic.replay({ key })) handled++
  },
  async latest() {
    for (const { key } of records) if ((await topic.latest(key)).record) handled++
  },
  consume: () => read(topic.consume({ group: name })),
  work: () => client.work(name, count, { concurrency: Number(concurrency) }),
  async append() {
    for (const record of records) await topic.append([record], { unchangedSince: `0:${handled++}` })
  },
}

const input = createInterface(process.stdin)[Symbol.asyncIterator]()
console.log('ready')
await input.next()
await operations[operation]().then(() => console.log(handled), console.log)
await input.next()
