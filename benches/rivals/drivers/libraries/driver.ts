// Produces and consumes with Quipu's library or with Confluent's client. See ../../libraries.rs.

import { randomUUID } from 'node:crypto'
import { readFileSync } from 'node:fs'
import { createRequire } from 'node:module'
import { createInterface } from 'node:readline'

import { connect } from '../../../../src/sdk/typescript/dist/index.js'

const TOPIC = 'libraries'
const [kind, variants, valueBytes, hasHeader, , valuesFile, servers] = process.argv.slice(2)
const values = readFileSync(valuesFile)
const headers = Number(hasHeader) ? { trace: '0123456789abcdef' } : undefined
const records = Array.from({ length: Number(variants) }, (_, index) => ({
  key: `${index}`,
  value: values.subarray(index * Number(valueBytes), (index + 1) * Number(valueBytes)),
  headers,
}))

interface Library {
  produce(count: number): Promise<void>
  /** Calls `onRecord` as the member of a new group, until that returns false. */
  consume(onRecord: () => boolean): Promise<void>
}

async function quipu(): Promise<Library> {
  const topic = (await connect(servers)).topic(TOPIC)
  const producer = await topic.producer()
  return {
    async produce(count) {
      for (let sent = 0; sent < count; sent++) await producer.send(records[sent % records.length])
      await producer.flush()
    },
    async consume(onRecord) {
      for await (const _ of topic.consume({ group: randomUUID() })) if (!onRecord()) break
    },
  }
}

async function confluent(): Promise<Library> {
  const { KafkaJS } = createRequire(import.meta.url)('@confluentinc/kafka-javascript')
  const kafka = new KafkaJS.Kafka({ 'bootstrap.servers': servers, log_level: 3 })
  const producer = kafka.producer({ 'enable.idempotence': true })
  await producer.connect()
  return {
    async produce(count) {
      const sends: Promise<unknown>[] = []
      for (let sent = 0; sent < count; sent += 1000) {
        const first = sent % records.length
        // The client replaces the headers in the objects that it gets.
        const messages = records.slice(first, first + 1000).map((record) => ({ ...record }))
        sends.push(producer.send({ topic: TOPIC, messages }))
        // This keeps about as much in flight as Quipu's buffer holds.
        await sends.at(-32)
      }
      await Promise.all(sends)
    },
    async consume(onRecord) {
      const consumer = kafka.consumer({
        'group.id': randomUUID(),
        'auto.offset.reset': 'earliest',
        // With the default backoff, the consumer pauses for a second whenever its buffer is full.
        'fetch.queue.backoff.ms': 10,
      })
      await consumer.connect()
      await consumer.subscribe({ topics: [TOPIC] })
      await new Promise<void>((end) => consumer.run({ eachMessage: () => onRecord() || end() }))
      await consumer.disconnect()
    },
  }
}

const library = await (kind === 'quipu' ? quipu() : confluent())
console.log('ready')
for await (const line of createInterface(process.stdin)) {
  const count = Number(line.split(' ')[1])
  let [started, ended, seen] = [performance.now(), 0, 0]
  if (line.startsWith('produce')) {
    await library.produce(count)
    ended = performance.now()
  } else {
    await library.consume(() => {
      if (seen === 0) started = performance.now()
      if (seen === count) ended = performance.now()
      return seen++ < count
    })
  }
  console.log(`${count} ${Math.round((ended - started) * 1e6)}`)
}
process.exit()
