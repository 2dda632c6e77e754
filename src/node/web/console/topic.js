// The screen of a topic: its records, live.

import { call, produce, readLines } from './calls.js'
import { ask, axisEnd, button, copyButton, h, link, table, terminal, time, withAxes } from './elements.js'
import { rateOf } from './metrics.js'
import { opens, page } from './page.js'
import { count, duration, indent, minute, quote, rate, some, sum } from './text.js'
import { longTransactions } from './transactions.js'

const SHOWN_MAX = 100
const MINUTES = 60
// After these errors, a later attempt can succeed.
const TEMPORARY = ['unavailable', 'deadline_exceeded', 'resource_exhausted']
// With more partitions, the graph would cost the cluster too much.
const GRAPH_PARTITIONS_MAX = 100
const STARTS = [['', 'any time'], ['15m', 'last 15 minutes'], ['1h', 'last hour'], ['1d', 'last day']]

// What the screen reads at the moment: the topic, the options of the user, the newest records, and the position behind
// them. `stop` ends the response.
let reading = { topic: null }

// Returns a key or a value as text. Bytes that are not UTF-8 are in hex.
const text = bytes => bytes === null ? '' : bytes.hex ?? bytes
const shown = bytes => bytes === null ? h('i.dim', {}, 'none') : text(bytes)

// Reads the newest records of a topic, or those that `options` select, and then the new ones.
function read(topic, options = {}) {
  reading.stop?.abort()
  const parameters = Object.fromEntries(Object.entries(options).filter(([, value]) => value))
  const minutes = reading.topic === topic ? reading.minutes : { counted: 0, offsets: {}, bars: [] }
  reading = { topic, options, parameters, records: [], isLive: true, open: null, minutes }
  follow(reading)
}

// Reads until the server refuses it, or until `stop`. After a lost connection, continues at the last position.
async function follow(current) {
  const { signal } = current.stop = new AbortController()
  while (!signal.aborted) {
    try {
      const { last, ...parameters } = current.parameters
      const start = current.next ? { ...parameters, from: current.next } : current.parameters
      for await (const lines of readLines(current.topic, { ...start, follow: true }, signal)) take(current, lines)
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

// Without TLS, a browser opens only six connections to a server. So hidden tabs need none.
addEventListener('visibilitychange', () => document.hidden ? reading.stop?.abort() : reading.topic && follow(reading))
addEventListener('hashchange', () => {
  reading.stop?.abort()
  reading = { topic: null }
})

// Counts the records of each minute in the last hour, if the numbers are older than a minute. One look-up follows the other,
// because a browser has few connections without TLS, and the records need one. `offsets` keeps the results.
async function countMinutes(topic, minutes) {
  if (Date.now() - minutes.counted < 6e4) return
  minutes.counted = Date.now()
  const start = Math.floor(Date.now() / 6e4 - MINUTES + 1) * 6e4
  const times = Array.from({ length: MINUTES }, (_, n) => start + n * 6e4)
  const lookUp = async spec =>
    sum((await call('LogService/ListOffsets', { topic, spec })).offsets, ({ offset }) => Number(offset))
  for (const time_ms of times) minutes.offsets[time_ms] ??= await lookUp({ time_ms })
  const ends = [...times.slice(1).map(at => minutes.offsets[at]), await lookUp({ boundary: 'LOG_BOUNDARY_LATEST' })]
  minutes.bars = times.map((at, n) => ({ at, records: ends[n] - minutes.offsets[at] }))
  page.draw()
}

function graph(topic, bars) {
  const most = axisEnd(bars.map(({ records }) => records))
  const bar = ({ at, records }, n) => h('rect.bar', {
    x: n * 10, width: 8.4, y: 54 - records / most * 52, height: records / most * 52 + 2,
    onclick: () => read(topic, { from: new Date(at).toISOString() }),
  }, h('title', {}, `${minute(at)}: ${some(records, 'record')}`))
  const attributes = { viewBox: `0 0 ${MINUTES * 10 - 1.6} 56`, preserveAspectRatio: 'none', role: 'img',
    'aria-label': 'Records per minute in the last hour' }
  return withAxes(h('svg', attributes, bars.map(bar)), most, '/min')
}

// Asks for a record, and stores it. `like` is one to begin with.
const send = (topic, like = { key: '', value: '', headers: [] }) => ask({
  title: `New record in ${topic}`,
  action: 'Send',
  fields: [
    { name: 'key', label: 'Key', value: text(like.key) },
    { name: 'value', label: 'Value', type: 'area', value: indent(text(like.value)) },
  ],
  run: ({ key, value }) => produce(topic, [
    ...key ? [['key', key]] : [], ...like.headers.map(({ name, value }) => ['header', `${name}=${text(value)}`]),
  ], value),
})

// Returns true if the dialog can store a record unchanged.
const isText = ({ key, value, headers }) =>
  !key?.hex && [value, ...headers.map(header => header.value)].every(bytes => typeof bytes === 'string')

function row(topic, record) {
  const id = `${record.partition}:${record.offset}`, isOpen = reading.open === id
  const sendAgain = event => {
    event.stopPropagation()
    send(topic, record)
  }
  const content = () => [
    h('pre', { onclick: event => event.stopPropagation() }, indent(text(record.value))),
    h('div.row', {},
      record.headers.map(({ name, value }) => h('span.tag', {}, h('i', {}, name), ` ${text(value)}`)),
      h('span.grow'), link('Trace', 'trace', topic, record.partition, record.offset),
      isText(record) && record.schema_id === undefined && button('Send again…', sendAgain), copyButton(text(record.value))),
  ]
  return {
    ...opens(isOpen, () => { reading.open = isOpen ? null : id }),
    cells: [time(record.append_time, 3), `${record.partition}`, `${record.offset}`, shown(record.key),
      isOpen ? content() : shown(record.value)],
  }
}

// The form that selects records. `text` is in its field at first.
function search(name, text, partitions) {
  const { isLive } = reading
  const onsubmit = event => {
    event.preventDefault()
    read(name, Object.fromEntries(new FormData(event.target)))
    page.draw()
  }
  const toggle = () => {
    reading.isLive = !isLive
    page.draw()
  }
  const choice = (name, label, options) => h('select', { name, 'aria-label': label },
    options.map(([value, text]) => h('option', { value }, text)))
  return h('form.row', { onsubmit },
    h('input.grow', { name: 'contains', type: 'search', value: text, placeholder: 'Search in keys, values and headers', 'aria-label': 'Text' }),
    h('input.grow', { name: 'filter', placeholder: "Filter, like key = 'alice'", 'aria-label': 'Filter' }),
    choice('from', 'From', STARTS),
    choice('partition', 'Partition', [['', 'all partitions'], ...partitions.map(({ index }) => [index, `partition ${index}`])]),
    h('button', {}, 'Search'),
    h('button', { type: 'button', 'aria-pressed': `${isLive}`, onclick: toggle }, isLive ? '● Live' : '○ Live'))
}

// The replicas of each partition.
function replicas(partitions) {
  const bad = ({ unavailable_replicas }) => unavailable_replicas.map(replica =>
    `node ${replica.node_id} ${replica.reason.replace('UNAVAILABLE_REASON_', '').replace('_', ' ').toLowerCase()}`).join(', ')
  return table([['Partition', 'n'], ['Leader', 'n'], ['Replicas', 'm'], ['First offset', 'n x'], ['End', 'n'], ['Problems', 'w']],
    partitions.map(partition => ({ cells: [`${partition.index}`, partition.leader_id ? `node ${partition.leader_id}` : h('span.bad', {}, 'none'),
      partition.replicas.join(' '), count(partition.log_start_offset), count(partition.high_watermark), h('span.bad', {}, bad(partition))] })))
}

// `text` is one to search for at first.
export async function topic(name, text = '') {
  const [{ topic }, transactions] = await Promise.all([call('TopicService/DescribeTopic', { name }), longTransactions([name])])
  const { partitions, config } = topic
  if (reading.topic !== name) read(name, { contains: text })
  const current = reading, hasGraph = partitions.length <= GRAPH_PARTITIONS_MAX
  const selection = ['contains', 'filter'].filter(option => current.options[option])
    .map(option => `--${option} ${quote(current.options[option])}`).join(' ')
  // The screen is complete without the graph, and does not wait for it.
  if (hasGraph) countMinutes(name, current.minutes).catch(() => {})
  const showsReplicas = page.picked === 'replicas'
  const toggleReplicas = () => {
    page.picked = showsReplicas ? null : 'replicas'
    page.draw()
  }
  const kept = config.retention_ms === 'unlimited' ? 'kept for ever' : `kept for ${duration(Number(config.retention_ms))}`
  return [
    h('h1', {}, name,
      h('small', {}, [some(partitions.length, 'partition'), some(partitions[0].replicas.length, 'replica'), kept,
        `${rate(rateOf('quipu_topic_produced_records_total', { topic: name }))} records/s`].join(' · ')),
      h('span.grow'),
      h('button', { type: 'button', 'aria-pressed': `${showsReplicas}`, onclick: toggleReplicas }, 'Partitions'),
      button('New record', () => send(name), 'go')),
    transactions,
    showsReplicas && replicas(partitions),
    hasGraph && graph(name, current.minutes.bars),
    search(name, text, partitions),
    current.error && h('div.note.bad', { role: 'alert' }, current.error),
    table([['Time', 'm'], ['Partition', 'n m x'], ['Offset', 'n m x'], ['Key', 'm'], ['Value', 'c m']],
      current.records.map(record => row(name, record)), current.next || current.error ? 'Nothing found yet.' : 'Reading…'),
    terminal(`quipu consume ${name} ${selection ? `--from earliest ${selection}` : '--last 50'} -o json`),
  ]
}
