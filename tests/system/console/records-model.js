// Random numbers, and a model of a node that serves the records of one topic through `fetch`.

const { createHash } = require('node:crypto')

function randomOf(seed) {
  let count = 0
  const below = end => createHash('md5').update(`${seed} ${count++}`).digest().readUInt32BE() % end
  return { below, pick: choices => choices[below(choices.length)] }
}

class Model {
  name = 'orders'
  id = '00000000-0000-0000-0000-000000000001'
  // The numbers of requests, and of the records in their responses.
  requests = 0
  sent = 0
  // Returns the part of a response that arrives, or throws.
  deliver = text => text

  constructor(partitions) {
    this.logs = Array.from({ length: partitions }, () =>
      ({ records: [], start: 0, end: 0, skips: [], hasLeader: true }))
    globalThis.localStorage = {}
    globalThis.fetch = async (path, { headers }) => this.#read(path, headers.get('last-event-id'))
  }

  append(partition, ms, value) {
    const log = this.logs[partition]
    log.records.push({ topic: this.name, partition, offset: log.end++, key: null, value,
      headers: [], append_time: new Date(ms).toISOString(), event_time_ms: null })
  }

  skip(partition) {
    const log = this.logs[partition]
    log.skips.push({ start: log.end, end: log.end += 1e9 })
  }

  // The records that can be read, the oldest one first.
  get records() {
    return this.logs.flatMap(log => log.records.filter(({ offset }) => offset >= log.start))
      .sort((a, b) => Date.parse(a.append_time) - Date.parse(b.append_time))
  }

  // Returns the topic as DescribeTopic does.
  describe() {
    const partitions = this.logs.map(({ start, end, skips, hasLeader }, index) => ({
      index, skips: [...skips], ...hasLeader && { log_start_offset: start, high_watermark: end },
    }))
    return { name: this.name, id: this.id, partitions }
  }

  #read(path, position) {
    const { contains = '', max_records } = Object.fromEntries(new URL(path, 'x://x').searchParams)
    const [partition, from] = position.split(/[:@]/).map(Number)
    const log = this.logs[partition]
    const start = Math.max(from, log.start)
    const records = log.records
      .filter(({ offset, value }) => offset >= start && value.includes(contains))
      .slice(0, max_records)
    const next = offset => ({ next: `${partition}:${offset}@${this.id}` })
    const lines = records.flatMap((record, n) =>
      n % 40 === 39 ? [record, next(record.offset + 1)] : record)
    lines.push(next(records.length < max_records ? log.end : records.at(-1).offset + 1))
    this.requests++
    this.sent += records.length
    return new Response(this.deliver(lines.map(line => `${JSON.stringify(line)}\n`).join(''), log))
  }
}

module.exports = { Model, randomOf }
