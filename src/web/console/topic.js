// The screen of a topic: its records, its partitions and its settings.

import { address, placeOf, recordsAt } from './address.js'
import { call, callPages, produce } from './calls.js'
import { askToChange } from './change.js'
import {
  ask, axisEnd, button, copyButton, h, link, select, table, terminal, time, toggle, withAxes,
  withCommands,
} from './elements.js'
import { groupLink } from './groups.js'
import { parseTime, reportAt } from './input.js'
import { rateOf } from './metrics.js'
import { opens, page } from './page.js'
import { forget, isOffset, isPosition, read } from './reading.js'
import { limitsOf, settings } from './settings.js'
import { count, localTime, minute, rate, size, some, sum } from './text.js'
import { readersOf, withCommas } from './topics.js'
import { longTransactions } from './transactions.js'
import { describeValue, isText, textOf } from './values.js'

const MINUTES = 60
// With more partitions, the graph would cost the cluster too much.
const GRAPH_PARTITIONS_MAX = 100
const STARTS = [
  ['', 'newest records'], ['15m', 'last 15 minutes'], ['1h', 'last hour'], ['1d', 'last day'],
  ['earliest', 'from earliest'], ['offset', 'from an offset'], ['time', 'from a time'],
]

// The bars of the graph, for the topic with the id `id`.
let minutes = { id: null }

// Counts the records of each minute in the last hour, if the numbers are older than a minute. One
// look-up follows the other, because a browser has few connections without TLS, and the records
// need one. `offsets` keeps the results.
async function countMinutes(topic, minutes) {
  if (Date.now() - minutes.counted < 6e4) return
  minutes.counted = Date.now()
  const start = Math.floor(Date.now() / 6e4 - MINUTES + 1) * 6e4
  const times = Array.from({ length: MINUTES }, (_, n) => start + n * 6e4)
  const lookUp = async spec =>
    sum((await call('LogService/ListOffsets', { topic, spec })).offsets,
      ({ offset }) => Number(offset))
  for (const time_ms of times) minutes.offsets[time_ms] ??= await lookUp({ time_ms })
  const ends = [...times.slice(1).map(at => minutes.offsets[at]),
    await lookUp({ boundary: 'LOG_BOUNDARY_LATEST' })]
  minutes.bars = times.map((at, n) => ({ at, records: ends[n] - minutes.offsets[at] }))
  page.draw()
}

function graph(topic, bars) {
  const most = axisEnd(bars.map(({ records }) => records))
  const bar = ({ at, records }, n) => h('rect.bar', {
    x: n * 10, width: 8.4, y: 54 - records / most * 52, height: records / most * 52 + 2,
    onclick: () => { location.hash = recordsAt(topic, { from: new Date(at).toISOString() }) },
  }, h('title', {}, `${minute(at)}: ${some(records, 'record')}`))
  const attributes = {
    viewBox: `0 0 ${MINUTES * 10 - 1.6} 56`,
    preserveAspectRatio: 'none',
    role: 'img',
    'aria-label': 'Records per minute in the last hour',
  }
  return withAxes(h('svg', attributes, bars.map(bar)), most, '/min')
}

// Asks for a record, and stores it. `like` is one to begin with.
export const send = (topic, like = { key: '', value: '', headers: [] }) => ask({
  title: `New record in ${topic}`,
  action: 'Send',
  fields: [
    { name: 'key', label: 'Key', value: textOf(like.key) },
    { name: 'value', label: 'Value', type: 'area', value: textOf(like.value) },
  ],
  run: ({ key, value }) => produce(topic, [
    ...key ? [['key', key]] : [],
    ...like.headers.map(({ name, value }) => ['header', `${name}=${value}`]),
  ], value),
})

// Returns true if the dialog can store a record unchanged.
const canSendAgain = ({ key, value, headers, schema_id }) => schema_id === undefined
  && [key ?? '', value, ...headers.map(header => header.value)].every(isText)
  // Browsers remove line breaks from the field for the key, and carriage returns from the value.
  && !/[\r\n]/.test(key ?? '') && !value.includes('\r')
  // An empty field stands for no key, and `=` ends the name of a header.
  && key !== '' && !headers.some(({ name }) => name.includes('='))

const none = () => h('i', {}, 'none')
const tag = (name, value) => h('span.tag', {}, h('i', {}, name), ` ${value}`)

function row(reading, record) {
  const { topic, partition, offset, key, value, headers } = record
  const id = `${partition}@${offset}`
  const isOpen = reading.open === id
  // The screen is drawn often, and a value can be large.
  const { line, full, format, schemaId = record.schema_id } = record.shown ??= describeValue(value)
  const content = () => h('div', { onclick: event => event.stopPropagation() },
    h('pre', {}, full()),
    h('div.row', {},
      h('a', { href: recordsAt(topic, { partition, from: offset }) }, `${topic}/${id}`),
      format && tag('format', format),
      schemaId !== undefined && tag('schema id', schemaId),
      headers.map(({ name, value }) => tag(name, textOf(value))),
      h('span.grow'), link('Trace', 'trace', topic, partition, offset),
      canSendAgain(record) && button('Send again…', () => send(topic, record)),
      copyButton(full())))
  const summary = () => value === null ? none() : line
  return {
    ...opens(isOpen, () => { reading.open = isOpen ? null : id }),
    cells: [time(record.append_time, 3), `${partition}`, `${offset}`,
      key === null ? none() : textOf(key), isOpen ? content() : summary()],
  }
}

// Returns the choice of the form for the start in an address.
function startOf(from) {
  if (isOffset(from)) return 'offset'
  return /^\d{4}-/.test(from) && Date.parse(from) ? 'time' : from
}

// Goes to the records that the form selects.
function go(name, { text: contains, filter, start, offset, time, partition }) {
  const from = start === 'time' ? time && parseTime(time).toJSON()
    : start === 'offset' ? offset || '0' : start
  // Users may search for a text like `anna@2026`, so a place needs its partition here.
  const place = contains.includes('/') && placeOf(contains)
  const hash = place || recordsAt(name, { contains, filter, partition, from })
  if (hash === location.hash) readAgain()
  else location.hash = hash
}

function readAgain() {
  forget()
  page.draw()
}

// The form that selects records.
function search(reading, partitions) {
  const { contains, filter, from = '', partition } = reading.parameters
  const start = startOf(from)
  const isListed = STARTS.some(([value]) => value === start)
  const starts = isListed ? STARTS : [...STARTS, [from, isPosition(from) ? 'from this page' : from]]
  const onsubmit = event => {
    event.preventDefault()
    const values = Object.fromEntries(new FormData(event.target))
    const field = event.target.elements[values.start === 'time' ? 'time' : 'text']
    reportAt(field, () => go(reading.topic, values))
  }
  const toggleLive = () => {
    reading.isLive = !reading.isLive
    page.draw()
  }
  const choices = partitions.map(({ index }) => [index, `partition ${index}`])
  return h('form.row.search', { onsubmit, novalidate: true },
    h('input.grow', { name: 'text', type: 'search', value: contains, 'aria-label': 'Text',
      placeholder: 'Search in keys, values and headers' }),
    h('input.grow', { name: 'filter', value: filter, 'aria-label': 'Filter',
      placeholder: "Filter, like key = 'alice'" }),
    select({ name: 'partition', 'aria-label': 'Partition' },
      [['', 'all partitions'], ...choices], partition),
    select({ name: 'start', 'aria-label': 'Start' }, starts, start),
    h('input', { name: 'offset', type: 'number', min: 0, 'aria-label': 'Offset', placeholder: '0',
      value: start === 'offset' && from }),
    h('input', { name: 'time', type: 'datetime-local', step: 0.001, 'aria-label': 'Time',
      value: localTime(start === 'time' ? from : reading.startedMs) }),
    h('button', {}, 'Search'),
    !reading.isPage && toggle(reading.isLive ? '● Live' : '○ Live', reading.isLive, toggleLive))
}

// Returns the command that reads the same records.
function command({ topic, parameters, records }) {
  const { contains, filter, partition } = parameters
  let { from } = parameters
  // The command takes no position. The time of the first record comes closest.
  if (isPosition(from)) from = partition ? from.split(':')[1] : records[0]?.append_time ?? 'latest'
  // The command refuses an offset that one of the partitions does not have.
  else if (from && isOffset(from) && !partition) from = records[0]?.append_time ?? 'latest'
  if (contains || filter) from ??= 'earliest'
  return terminal('quipu consume', [topic], {
    '--partition': partition, '--from': from, '--last': !from && 50, '--contains': contains,
    '--filter': filter, '-o': 'json',
  })
}

function records(topic, reading) {
  const { name, id, partitions } = topic
  const { parameters, next, error, isPage } = reading
  const hasGraph = partitions.length <= GRAPH_PARTITIONS_MAX
  if (minutes.id !== id) minutes = { id, counted: 0, offsets: {}, bars: [] }
  // The screen is complete without the graph, and does not wait for it.
  if (hasGraph) countMinutes(name, minutes).catch(() => {})
  const columns =
    [['Time', 'm b'], ['Partition', 'n m x'], ['Offset', 'n m'], ['Key', 'm k'], ['Value', 'c m']]
  const nothing = isPage ? 'No records were found.' : 'Nothing found yet.'
  const empty = next ? nothing : 'Reading…'
  const nextPage = recordsAt(name, { ...parameters, from: next })
  return [
    hasGraph && graph(name, minutes.bars),
    search(reading, partitions),
    error && h('div.note.bad', { role: 'alert' }, withCommands(error)),
    reading.notes.map(note => h('div.note', {}, note)),
    table(columns, reading.records.map(record => row(reading, record)), error ? '' : empty),
    isPage && next && h('div.row', {},
      reading.hasMore && h('a', { href: nextPage }, 'Next page'),
      h('span.grow.dim', {}, 'The oldest record comes first.'),
      link('Newest records', 'topic', name)),
    command(reading),
  ]
}

// The replicas of each partition.
function replicas(partitions) {
  const bad = ({ unavailable_replicas }) => unavailable_replicas.map(replica =>
    `node ${replica.node_id} ` +
    replica.reason.replace('UNAVAILABLE_REASON_', '').replace('_', ' ').toLowerCase()).join(', ')
  return table([['Partition', 'n'], ['Leader', 'n'], ['Replicas', 'm b'],
    ['First offset', 'n x'], ['End', 'n'], ['Problems', 'w']],
    partitions.map(partition => ({ cells: [
      `${partition.index}`,
      partition.leader_id ? `node ${partition.leader_id}` : h('span.bad', {}, 'none'),
      partition.replicas.join(' '),
      count(partition.log_start_offset),
      count(partition.high_watermark),
      h('span.bad', {}, bad(partition)),
    ] })))
}

const deleteRecords = ({ name }) => askToChange({
  title: `Delete all records of ${name}?`,
  text: 'They are deleted permanently, consumed or not. '
    + 'The topic, its settings, its groups and its queues stay.',
  confirmation: name,
  action: 'Delete all records',
  changeOf: () => ({ delete_all_records: { name } }),
  done: () => {
    minutes = { id: null }
    location.hash = `topic/${name}`
  },
})

const deleteTopic = ({ name, id }) => askToChange({
  title: `Delete the topic ${name}?`,
  text: 'The topic is deleted permanently.',
  confirmation: name,
  action: 'Delete topic',
  // With the id, a topic that was created again under this name is not deleted.
  changeOf: () => ({ delete_topic: { name, id } }),
  done: () => { location.hash = 'topics' },
})

// `tab` is empty for the records, or else `partitions` or `settings`.
export async function topic(name, tab = '') {
  const { hash } = location
  const [{ topic }, transactions, { groups }] = await Promise.all([
    call('TopicService/DescribeTopic', { name }),
    longTransactions([name]),
    callPages('GroupService/ListGroups'),
  ])
  const readers = readersOf(groups)(name).map(groupLink)
  // The user has left the screen, so it must not begin to read.
  if (hash !== location.hash) return []
  const { partitions, config } = topic
  const facts = [
    some(partitions.length, 'partition'),
    some(partitions[0].replicas.length, 'replica'),
    ...limitsOf(config),
    `${rate(rateOf('quipu_topic_produced_records_total', { topic: name }))} records/s`,
  ]
  const received = Number(topic.received_bytes ?? 0)
  const stored = Number(topic.stored_bytes ?? 0)
  if (received > 0) facts.push(`received ${size(received)}, stored ${size(stored)}`)
  const tabLink = ([text, path]) => h('a', {
    href: `#topic/${name}${path && `/${path}`}`, 'aria-current': path === tab && 'page',
  }, text)
  const tabs = [['Records', ''], ['Partitions', 'partitions'], ['Settings', 'settings']]
  return [
    h('h1', {}, name, h('small', {}, facts.join(' · '))),
    h('div.tabs', {}, tabs.map(tabLink), h('span.grow'),
      button('New record', () => send(name), 'go')),
    // A note that appears must not move the form to another child, which would clear its fields.
    h('div.notes', {}, transactions,
      readers.length > 0 && h('p.dim', {}, 'Read by ', withCommas(readers))),
    content(topic, tab),
  ]
}

function content(topic, tab) {
  const describe = terminal('quipu topic describe', [topic.name])
  if (tab === 'partitions') return [replicas(topic.partitions), describe]
  if (tab !== 'settings') {
    return records(topic, read(topic.name, topic.partitions, address().options))
  }
  return [
    settings(topic),
    h('div.row', {},
      button('Delete all records…', () => deleteRecords(topic), 'no'),
      button('Delete topic…', () => deleteTopic(topic), 'no')),
    describe,
  ]
}
