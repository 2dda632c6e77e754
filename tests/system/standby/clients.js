// The programs in Node.js for the tests in `mod.rs`, with the default settings of their libraries.

const { readFileSync } = require('fs')
const { setTimeout: sleep } = require('timers/promises')

const { NAME = '', PROXY = '', TOKEN = '', QUIPU_CA = '' } = process.env
const tls = { ca: [readFileSync(QUIPU_CA)] }
const login = { username: 'shop', password: TOKEN }

// Each function starts a consumer, and returns a function that sends a value.
async function kafkajs() {
  const { Kafka, logLevel } = require('kafkajs')
  const kafka = new Kafka({
    brokers: [PROXY],
    ssl: tls,
    sasl: { mechanism: 'plain', ...login },
    logLevel: logLevel.NOTHING,
  })
  const consumer = kafka.consumer({ groupId: NAME })
  consumer.on(consumer.events.CRASH, ({ payload }) => {
    console.error(payload.error)
    if (!payload.restart) process.exit(1)
  })
  await consumer.subscribe({ topic: NAME, fromBeginning: true })
  await consumer.run({ eachMessage: async ({ message }) => console.log(`got ${message.value}`) })
  const producer = kafka.producer()
  await producer.connect()
  return (/** @type {string} */ value) =>
    producer.send({ topic: NAME, messages: [{ key: value, value }] })
}

async function platformatic() {
  const { Consumer, Producer, stringSerializers } = require('@platformatic/kafka')
  const sasl = { mechanism: /** @type {const} */ ('PLAIN'), ...login }
  const options = { clientId: NAME, bootstrapBrokers: [PROXY], tls, sasl }
  const consumer = new Consumer({ ...options, groupId: NAME })
  consumer.on('error', console.error)
  // A stream ends when the library has used up its retries.
  const consume = async () => {
    for (;;) {
      try {
        const stream = await consumer.consume({
          topics: [NAME],
          mode: 'committed',
          fallbackMode: 'earliest',
          autocommit: true,
        })
        stream.on('error', console.error)
        for await (const message of stream) console.log(`got ${message.value}`)
      } catch (error) {
        console.error(error)
      }
      await sleep(1000)
    }
  }
  void consume()
  const producer = new Producer({ ...options, serializers: stringSerializers })
  return (/** @type {string} */ value) =>
    producer.send({ messages: [{ topic: NAME, key: value, value }] })
}

async function main() {
  const send = await (NAME === 'kafkajs' ? kafkajs() : platformatic())
  for (let number = 0; ; number++) {
    const value = `${NAME}-${number}`
    await send(value).then(() => console.log(`sent ${value}`), console.error)
    await sleep(50)
  }
}

void main()
