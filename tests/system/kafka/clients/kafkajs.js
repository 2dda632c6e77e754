// Stores and reads records through kafkajs, like the programs beside this one. See
// `real_clients.rs`.

const { readFileSync } = require('fs')
const { CompressionCodecs, CompressionTypes, Kafka, logLevel } = require('kafkajs')
const lz4 = require('lz4js')
const { ZstdCodec } = require('zstd-codec')

const { SERVERS, CA, USER_NAME, TOKEN } = process.env
const kafka = new Kafka({
  brokers: SERVERS.split(','),
  ssl: { ca: [readFileSync(CA)] },
  sasl: { mechanism: 'plain', username: USER_NAME, password: TOKEN },
  logLevel: logLevel.NOTHING,
  // By default, the client gives up after five retries, which is too early while one node after the
  // other is killed.
  retry: { retries: 60, maxRetryTime: 1000 },
})

const codec = (compress, decompress) => () => ({
  compress: async encoder => Buffer.from(compress(encoder.buffer)),
  decompress: async buffer => Buffer.from(decompress(buffer)),
})
CompressionCodecs[CompressionTypes.Snappy] = require('kafkajs-snappy')
CompressionCodecs[CompressionTypes.LZ4] = codec(lz4.compress, lz4.decompress)

async function produce(topic) {
  const producer = kafka.producer({ idempotent: true })
  await producer.connect()
  let longest = 0
  for (const [name, compression] of Object.entries(CompressionTypes)) {
    for (let n = 0; n < 200; n++) {
      const started = Date.now()
      const messages = [{ key: `${n}`, value: `${name.toLowerCase()} ${n}` }]
      await producer.send({ topic, compression, messages })
      if (n > 0) longest = Math.max(longest, Date.now() - started)
    }
  }
  await producer.disconnect()
  console.log(`longest pause: ${longest} ms`)
}

async function consume(groupId, reset, count, ...topics) {
  const consumer = kafka.consumer({ groupId })
  await consumer.connect()
  await consumer.subscribe({ topics, fromBeginning: reset === 'earliest' })
  const found = new Set()
  await new Promise(done => consumer.run({
    eachMessage: async ({ topic, message }) => {
      found.add(`${topic} ${message.value}`)
      if (found.size >= count) done()
    },
  }))
  await consumer.disconnect()
  console.log([...found].join('\n'))
}

ZstdCodec.run(async zstd => {
  const simple = new zstd.Simple()
  const compress = data => simple.compress(data)
  CompressionCodecs[CompressionTypes.ZSTD] = codec(compress, data => simple.decompress(data))
  const [command, ...values] = process.argv.slice(2)
  await { produce, consume }[command](...values)
})
