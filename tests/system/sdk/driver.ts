// The program of the conformance test for the TypeScript library. See conformance/mod.rs.

import { writeSync } from 'node:fs'
import { createInterface } from 'node:readline'
import { setTimeout as sleep } from 'node:timers/promises'

import * as quipu from '../../../src/sdk/typescript/dist/index.js'
import { TransactionService } from '../../../src/sdk/typescript/v1/transaction_pb.js'

const [servers, task, ...rest] = process.argv.slice(2)
await using client = await quipu.connect(servers)
client.stopOnSignals()
const orders = client.topic('orders')

function show(name: string, { partition, offset, value }: quipu.ConsumerRecord) {
  writeSync(1, `${name} ${partition} ${offset} ${value}\n`)
}

const tasks: Record<string, (...rest: string[]) => Promise<void>> = {
  async produce() {
    await using producer = await orders.producer()
    for await (const line of createInterface(process.stdin)) {
      const [key, value] = line.split(':')
      await producer.send({ key, value })
    }
  },

  async consume(group, name, seconds, ...moreTopics) {
    for await (const record of orders.consume({ group, moreTopics })) {
      if (Number(seconds)) await sleep(1000 * Number(seconds))
      show(name, record)
    }
  },

  async follow() {
    for await (const record of await orders.follow({ start: 'earliest' })) show('follower', record)
  },

  async work(queue, topic) {
    const copy = ({ value, receipt }: quipu.Job) =>
      client.call(TransactionService.method.write, {
        records: [{ topic, batch: { records: [{ value: value! }] } }],
        acks: [{ receipts: [receipt] }],
      })
    await client.work(queue, copy, { concurrency: 8, leaseMs: 5000 })
  },

  async count(name) {
    process.on('SIGTERM', () => process.exit())
    const topic = client.topic(name)
    for (let count = 0, position = ''; ; await sleep(50)) {
      const history = topic.replay({ key: 'counter', position })
      count += (await Array.fromAsync(history)).length
      position = history.position
      const records = [count, count + 1].map((number) => ({ key: 'counter', value: `${number}` }))
      try {
        await topic.append(records, count ? { unchangedSince: position } : { ifAbsent: true })
      } catch (error) {
        if (!(error instanceof quipu.ConditionFailedError)) throw error
      }
    }
  },

  async copy(from, to) {
    const records = await Array.fromAsync(client.topic(from).replay())
    for (const record of [...records, ...records]) {
      await client.topic(to).send(record, { messageId: `${record.offset}` })
    }
  },
}
await tasks[task](...rest)
