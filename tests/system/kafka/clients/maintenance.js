// Produces and consumes with the default settings of a library, until STOP_FILE exists. Fails if the
// consumer misses a record that the producer has confirmed, or stops before RESTART_FILE exists. See
// `real_clients.rs`.
//
//   node maintenance.js kafkajs|platformatic TOPIC RESTART_FILE STOP_FILE

const { existsSync, readFileSync } = require('fs')
const { setTimeout: sleep } = require('timers/promises')

const { SERVERS, CA, USER_NAME, TOKEN } = process.env
const [library, topic, restartFile, stopFile] = process.argv.slice(2)
const brokers = SERVERS.split(',')
const tls = { ca: [readFileSync(CA)] }
const login = { username: USER_NAME, password: TOKEN }

function fail(error) {
  console.error(error)
  process.exit(1)
}

// Each function starts a consumer that calls `receive`, and returns a function that sends records.
async function kafkajs(receive) {
  const { Kafka, logLevel } = require('kafkajs')
  const sasl = { mechanism: 'plain', ...login }
  const kafka = new Kafka({ brokers, ssl: tls, sasl, logLevel: logLevel.NOTHING })
  const consumer = kafka.consumer({ groupId: topic })
  consumer.on(consumer.events.CRASH, ({ payload }) => payload.restart || fail(payload.error))
  await consumer.subscribe({ topic, fromBeginning: true })
  await consumer.run({ eachMessage: async ({ message }) => receive(`${message.value}`) })
  const producer = kafka.producer()
  await producer.connect()
  return messages => producer.send({ topic, messages })
}

async function platformatic(receive) {
  const kafka = require('@platformatic/kafka')
  const sasl = { mechanism: 'PLAIN', ...login }
  const options = { clientId: topic, bootstrapBrokers: brokers, tls, sasl }
  const consumer = new kafka.Consumer({ ...options, groupId: topic })
  const start = { mode: 'committed', fallbackMode: 'earliest' }
  const consume = async () => {
    const stream = await consumer.consume({ topics: [topic], ...start, autocommit: true })
    stream.on('data', message => receive(`${message.value}`)).once('error', consumeAgain)
    stream.on('error', console.error)
  }
  // The library retries a fetch only at the same node, so its stream ends if that node stays down.
  const consumeAgain = async error => {
    if (!existsSync(restartFile)) fail(error)
    await sleep(1000)
    await consume().catch(consumeAgain)
  }
  await consume()
  const producer = new kafka.Producer({ ...options, serializers: kafka.stringSerializers })
  return messages => producer.send({ messages: messages.map(message => ({ topic, ...message })) })
}

async function main() {
  const received = new Set()
  const send = await { kafkajs, platformatic }[library](value => received.add(value))
  const confirmed = []
  let failed = 0
  for (let first = 0; !existsSync(stopFile); first += 10) {
    const values = Array.from({ length: 10 }, (_, n) => `${first + n}`)
    await send(values.map(value => ({ key: value, value }))).then(
      () => confirmed.push(...values),
      () => failed++,
    )
    await sleep(20)
  }

  const missing = () => confirmed.filter(value => !received.has(value))
  for (let seconds = 0; seconds < 120 && missing().length > 0; seconds++) await sleep(1000)
  if (missing().length > 0) fail(`${missing().length} of ${confirmed.length} records are missing`)
  console.log(`${confirmed.length} records confirmed and received, ${failed} calls failed`)
  process.exit(0)
}

main().catch(fail)
