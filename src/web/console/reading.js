// Reads the records for the screen of a topic: the newest ones live, or one page from a start on.

import { readLines } from './calls.js'
import { page } from './page.js'
import { count } from './text.js'

const SHOWN_MAX = 100
// After these errors, a later attempt can succeed.
const TEMPORARY = ['unavailable', 'deadline_exceeded', 'resource_exhausted']
// Without TLS, a browser opens only six connections to a server, and the calls need some.
const REQUESTS_MAX = 3

export const isOffset = from => /^\d+$/.test(from)
// A position has the next offset of each partition: `0:42,1:7`.
export const isPosition = from => /^\d+:\d+(,\d+:\d+)*$/.test(from)
const isAge = from => /^\d+[mhd]$/.test(from)

// The records of the current address. `stop` ends their requests.
let reading = null

// Returns the state of the reading for the current address, and starts it if necessary.
export function read(topic, partitions, { contains, filter, partition, from }) {
  if (reading?.hash === location.hash) return reading
  forget()
  const isSet = ([, value]) => value
  const parameters =
    Object.fromEntries(Object.entries({ contains, filter, partition, from }).filter(isSet))
  const isPage = Boolean(from) && !isAge(from)
  reading = { hash: location.hash, topic, parameters, isPage, records: [], notes: [], isLive: true }
  reading.startedMs = Math.floor(Date.now() / 1000) * 1000
  reading.open = partition && isOffset(from) ? `${partition}@${from}` : null
  if (isPage) readPage(reading, partitions)
  else follow(reading)
  return reading
}

// Ends the reading, so that the next drawing of a topic starts another one.
export function forget() {
  reading?.stop.abort()
  reading = null
}

addEventListener('hashchange', () => reading?.hash !== location.hash && forget())
// Hidden tabs must not use up the connections.
addEventListener('visibilitychange', () => {
  if (!reading || reading.isPage) return
  reading.stop.abort()
  if (!document.hidden) follow(reading)
})

// Reads until the server refuses it, or until `stop`. After a lost connection, continues at the
// last position.
async function follow(current) {
  const { signal } = current.stop = new AbortController()
  while (!signal.aborted) {
    try {
      const parameters = { ...current.parameters, follow: true }
      if (current.next) parameters.from = current.next
      for await (const lines of readLines(current.topic, parameters, signal)) take(current, lines)
    } catch (error) {
      if (error.code && !TEMPORARY.includes(error.code)) {
        current.error = error.message
        return page.draw()
      }
    }
    await new Promise(resolve => setTimeout(resolve, 1000))
  }
}

function take(current, lines) {
  const records = lines.filter(line => line.topic)
  current.next = lines.findLast(line => line.next)?.next ?? current.next
  current.error = lines.findLast(line => line.failed)?.failed.message ?? current.error
  if (records.length === 0 || (!current.isLive && current.records.length > 0)) return
  current.records = [...records.reverse(), ...current.records].slice(0, SHOWN_MAX)
  current.drawing ??= setTimeout(() => {
    current.drawing = undefined
    page.draw()
  }, 250)
}

const byTime = (a, b) => Date.parse(a.append_time) - Date.parse(b.append_time)
  || a.partition - b.partition || a.offset - b.offset

// Reads the oldest records from a start on. Sets `next` to the position of the following page.
//
// Each partition needs a request of its own. One response for all of them could be full with the
// records of one partition, although other partitions have older records.
async function readPage(current, partitions) {
  const { signal } = current.stop = new AbortController()
  const { partition } = current.parameters
  const wanted = partitions.filter(({ index }) => !partition || `${index}` === partition)
  if (wanted.length === 0) current.error = `The topic has no partition ${partition}.`
  const next = new Map()
  const waiting = wanted.values()
  let records = []
  const work = async () => {
    for (const partition of waiting) {
      const part = await readPartition(current, partition, signal)
      next.set(partition.index, part.next)
      records = [...records, ...part.records].sort(byTime)
      // The next page begins with the first record of each partition that does not fit.
      for (const left of records.splice(SHOWN_MAX).reverse()) {
        next.set(left.partition, left.offset)
        current.hasMore = true
      }
    }
  }
  try {
    await Promise.all(Array.from({ length: REQUESTS_MAX }, work))
  } catch (error) {
    if (signal.aborted) return
    current.stop.abort()
    current.error = error.message
    return page.draw()
  }
  current.records = records
  current.next = [...next].sort(([a], [b]) => a - b).map(pair => pair.join(':')).join(',')
  page.draw()
}

// Returns the first records of a partition, one more than a page has, and the offset after them.
async function readPartition(current, { index, high_watermark }, signal) {
  const { topic, parameters } = current
  let { from } = parameters
  if (isOffset(from)) {
    if (Number(from) >= high_watermark) {
      const end = count(high_watermark)
      if (parameters.partition) current.notes.push(`The partition ends before offset ${end}.`)
      return { records: [], next: high_watermark }
    }
    from = `${index}:${from}`
  } else if (isPosition(from)) {
    from = from.split(',').find(part => part.startsWith(`${index}:`)) ?? 'earliest'
  }
  const request = { ...parameters, partition: index, from, max_records: SHOWN_MAX + 1 }
  const part = { records: [] }
  // In `from`, a position with deleted records is an error. As the point at which a read resumes,
  // it yields a gap, which the page can explain.
  const resume = isPosition(from) ? { 'last-event-id': from } : {}
  for await (const lines of readLines(topic, request, signal, resume)) {
    for (const line of lines) {
      if (line.failed) throw new Error(line.failed.message)
      if (line.topic) part.records.push(line)
      if (line.next) part.next = line.next.split(/[:@]/)[1]
      if (line.held_back?.to_offset === null) {
        current.notes.push(`Partition ${index} can have more records: its leader has not answered.`)
      } else if (line.held_back) {
        current.notes.push(`An open transaction holds back records of partition ${index}.`)
      }
      if (line.unreadable) {
        current.notes.push(`The filter has skipped values in partition ${index} that are not JSON.`)
      }
      if (line.gap && parameters.partition) {
        current.notes.push(line.gap.is_skip
          ? `After a possible loss, the partition continues at offset ${count(line.gap.to_offset)}.`
          : `The records before offset ${count(line.gap.to_offset)} are deleted.`)
      }
    }
  }
  return part
}
