// The tab with the records of a topic: the form that selects them, and one page of them.

import { may, mayChange } from './access.js'
import { address, placeOf, recordsAt } from './address.js'
import { button, h, link, morph, select, terminal, time, toggle, withCommands } from './elements.js'
import { parseTime, reportAt } from './input.js'
import { page } from './page.js'
import { PAGE_RECORDS } from './paging.js'
import { positionText } from './position.js'
import { named, Reading } from './reading.js'
import { eventTime, recordTable } from './record.js'
import { draftOf, send } from './send.js'
import { count, localTime, some } from './text.js'
import { traceLink } from './trace.js'
import { idOf } from './values.js'

/**
 * @import { Options, Topic } from './reading.js'
 * @import { Details } from './record.js'
 * @import { StoredRecord } from './values.js'
 */

const STARTS = [
  ['', 'newest records'], ['15m', 'last 15 minutes'], ['1h', 'last hour'], ['1d', 'last day'],
  ['earliest', 'from earliest'], ['offset', 'from an offset'], ['time', 'from a time'],
]
const CLOCKS = [['', 'by append time'], ['event:', 'by event time']]
// A search reports its progress far more often than anybody can read it.
const REDRAW_MS = 100

/** @type {{hash: string, reading: Reading, openedMs: number, isNewTopic: boolean} | null} */
let current = null
/** @type {number | undefined} */
let timer

function forget() {
  current?.reading.stop()
  current = null
}

addEventListener('hashchange', () => current?.hash !== location.hash && forget())

/**
 * Returns the content of the tab, and reads what it lacks.
 * @param {Topic} topic
 */
export function records(topic) {
  const { hash } = location
  if (!may('read', topic.name)) {
    forget()
    return h('p.dim', {}, 'You may not read the records of this topic.')
  }
  if (current?.hash !== hash || current.reading.topic.id !== topic.id) {
    const isNewTopic = current?.hash === hash
    forget()
    const reading = new Reading(topic, address().options, redrawSoon)
    current = { hash, reading, openedMs: Math.floor(Date.now() / 1000) * 1000, isNewTopic }
  }
  current.reading.update(topic)
  return view(current)
}

// Draws the tab without a call, so that the records can be used while the node is slow.
function redraw() {
  const element = document.querySelector('main .records')
  if (element && current?.hash === location.hash) morph(element, view(current))
}

function redrawSoon() {
  timer ??= setTimeout(() => {
    timer = undefined
    redraw()
  }, REDRAW_MS)
}

/** @param {NonNullable<typeof current>} current */
function view({ hash, reading, openedMs, isNewTopic }) {
  const { records } = reading.page
  const hasEventTimes = records.some(({ eventTimeMs }) => eventTimeMs !== null)
  const columns = [['Time', 'm b'], ...hasEventTimes ? [['Event time', 'm x']] : [],
    ['Partition', 'n m x'], ['Offset', 'n m']]
  const rows = (reading.isNewestFirst ? records.toReversed() : records).map(record => ({
    place: record,
    content: record,
    cells: [time(record.appendTimeMs, 3), ...hasEventTimes ? [eventTime(record.eventTimeMs)] : [],
      `${record.partition}`, `${record.offset}`],
    details: () => details(reading, record),
  }))
  return h('div.records', { 'data-key': hash },
    form(reading, openedMs),
    h('div.notes', {},
      reading.errors.map(error => h('div.note.bad', { role: 'alert' }, withCommands(error))),
      isNewTopic && h('div.note', {}, 'The topic was deleted and created again.'),
      reading.notes.map(note => h('div.note', {}, note))),
    h('div.row.coverage', {}, h('p.dim.grow', {}, coverage(reading)), live(reading)),
    recordTable(columns, rows, reading, () => resume(reading)),
    pager(reading),
    command(reading))
}

/** @param {Reading} reading */
function resume(reading) {
  reading.update()
  redraw()
}

/** @type {(reading: Reading, record: StoredRecord) => Details} */
function details(reading, record) {
  const { topic, partition, offset } = record
  const draft = isWritable(reading.topic) && draftOf(record)
  return {
    facts: [['Append time', time(record.appendTimeMs, 3)]],
    actions: [
      h('a.m.grow', { href: recordsAt(topic, { partition, from: offset }) }, idOf(record)),
      traceLink(record),
      draft && button('Send again…', () => send(topic, draft, () => { reading.open = null })),
    ],
  }
}

/**
 * Only its link writes to a mirror topic, and only the cluster to its own topics.
 * @param {Topic & {link?: string}} topic
 */
export const isWritable = ({ name, link }) =>
  mayChange('write', name) && !link && !/^__(quipu|diverged\.)/.test(name)

/**
 * Returns the address of a page of the same records.
 * @type {(reading: Reading, cursor?: Pick<Options, 'before' | 'after'>) => string}
 */
const pageAt = ({ topic, options }, cursor) =>
  recordsAt(topic.name, { ...options, before: undefined, after: undefined, ...cursor })

/**
 * Returns the numbers of offsets on both sides of the page, with the addresses of the next pages.
 * @param {Reading} reading
 */
function neighbors(reading) {
  if (!reading.isLoaded) return []
  // A live page is about to show the newer records.
  const newer = reading.isFollowing && !reading.isBehind ? 0 : reading.newer
  const sides = [
    { side: 'older', offsets: reading.older, cursor: { before: reading.position('start') } },
    { side: 'newer', offsets: newer, cursor: { after: reading.position('end') } },
  ]
  return (reading.isNewestFirst ? sides.reverse() : sides).filter(({ offsets }) => offsets > 0)
    .map(({ side, offsets, cursor }) => ({ side, offsets, href: pageAt(reading, cursor) }))
}

/**
 * Says what the page has, what it leaves out, and how to reach that.
 * @param {Reading} reading
 */
function coverage(reading) {
  const { isSearch, page: { records, failures } } = reading
  if (!reading.isLoaded) {
    if (reading.failure) return link('Show the newest records', 'topic', reading.topic.name)
    if (!isSearch) return 'Reading…'
    const found = records.length > 0 ? ' These matches are not final.' : ''
    return `Searching… ${some(reading.examined, 'record')} examined.${found}`
  }
  if (records.length === 0 && failures.size > 0) return 'The records cannot be read.'
  const rest = neighbors(reading)
  const missed = Math.min(reading.missed, reading.older)
  const isAll = rest.length === 0 && !reading.hasHoles
  const noun = isSearch ? 'matching record' : 'record'
  const number = records.length === 0 ? `No ${noun}s` : some(records.length, noun)
  const links = rest.map(({ side, offsets, href }, n) =>
    [n > 0 && ' and ', h('a', { href }, some(offsets, `${side} record`))])
  return [
    isAll && records.length > 1 && 'All ', number, scope(reading),
    records.length > 1 ? `, the ${reading.isNewestFirst ? 'newest' : 'oldest'} first.` : '.',
    // Compaction and aborted transactions leave offsets without records.
    rest.length > 0 && [isSearch ? ' More can be among ' : ' Not shown: up to ', links, '.'],
    missed > 0 && ` ${isSearch ? 'Some matches' : `Up to ${count(missed)}`} arrived `
      + 'faster than this page could show them.',
    reading.options.partition === 'key'
      && ' Records that their producers have placed in other partitions are left out.',
  ]
}

/** @param {Reading} reading */
function scope({ selected, start }) {
  const where = selected ? ` in ${named([...selected])}` : ''
  if (start.kind === 'offset') return `${where} from offset ${count(start.offset)} on`
  if (start.kind === 'position') return `${where} from the position on`
  if (start.kind !== 'age' && start.kind !== 'time') return where
  return start.isEventTime
    ? [where, ' from the first one with an event time of ', time(start.ms), ' or later']
    : [where, ' appended since ', time(start.ms)]
}

/** @param {Reading} reading */
function live(reading) {
  if (!reading.isLive) return null
  const { isFollowing } = reading
  const isWorking = reading.errors.length === 0
  return toggle(isFollowing ? `${isWorking ? '●' : '○'} Live` : '○ Paused', isFollowing, () => {
    reading.isPaused = isFollowing
    if (!isFollowing) reading.open = null
    resume(reading)
  })
}

/** @param {Reading} reading */
function pager(reading) {
  const { before, after } = reading.options
  return h('div.row.pager', {},
    neighbors(reading).map(({ side, href }) =>
      h('a', { href }, side === 'older' ? 'Older records' : 'Newer records')),
    h('span.grow'),
    (before || after) && h('a', { href: pageAt(reading) }, 'First page'))
}

/**
 * Goes to the first page of the records that the form selects.
 * @type {(topic: string, values: Record<string, string>) => void}
 */
function go(topic, { text: contains = '', key, filter, partition, start = '', ...values }) {
  let from = start
  if (start === 'offset') from = values.offset || '0'
  else if (start === 'time') from = values.clock + parseTime(values.time ?? '').toJSON()
  else if (/^\d+[a-z]$/.test(start)) from = values.clock + start
  // Users may search for a text like `anna@2026`, so a place needs its partition here.
  const place = contains.includes('/') && placeOf(contains)
  const hash = place || recordsAt(topic, { contains, key, filter, partition, from })
  if (hash === location.hash) {
    forget()
    page.draw()
  } else {
    location.hash = hash
  }
}

/** @type {(reading: Reading, openedMs: number) => HTMLElement} */
function form({ topic, options, start }, openedMs) {
  const { contains, key, filter, partition, from = '' } = options
  let choice = from
  if (start.kind === 'offset' || start.kind === 'time') choice = start.kind
  else if (start.kind === 'age') choice = start.text
  const other = [choice, start.kind === 'position' ? 'from the position' : choice]
  const starts = STARTS.some(([value]) => value === choice) ? STARTS : [...STARTS, other]
  /** @param {SubmitEvent & {target: HTMLFormElement}} event */
  const onsubmit = event => {
    event.preventDefault()
    const values = /** @type {any} */ (Object.fromEntries(new FormData(event.target)))
    reportAt(event.target[values.start === 'time' ? 'time' : 'text'], () => go(topic.name, values))
  }
  const partitions = [['', 'all partitions'], ['key', "key's partition"],
    ...topic.partitions.map(({ index }) => [index, `partition ${index}`])]
  return h('form.row.selection', { onsubmit, novalidate: true },
    h('input', { name: 'text', type: 'search', value: contains, 'aria-label': 'Text',
      placeholder: 'Text in a record', title: 'Text in the key, the value or a header' }),
    h('input', { name: 'key', value: key, 'aria-label': 'Exact key', placeholder: 'Exact key' }),
    h('input', { name: 'filter', value: filter, 'aria-label': 'Filter',
      placeholder: 'Filter: value.total > 9' }),
    select({ name: 'partition', 'aria-label': 'Partition' }, partitions, partition),
    select({ name: 'start', 'aria-label': 'Start' }, starts, choice),
    h('input', { name: 'offset', type: 'number', min: 0, 'aria-label': 'Offset', placeholder: '0',
      value: start.kind === 'offset' && from }),
    h('input', { name: 'time', type: 'datetime-local', step: 0.001, 'aria-label': 'Time',
      value: localTime(start.kind === 'time' ? start.ms : openedMs) }),
    select({ name: 'clock', 'aria-label': 'Clock' }, CLOCKS, from.match(/^event:/)?.[0]),
    h('button', {}, 'Search'))
}

/**
 * Returns the command that prints the records of all pages, or the newest ones of a whole topic.
 * @param {Reading} reading
 */
function command({ topic, options, start, selected, parts, isSearch }) {
  let from = options.from
  if ((start.kind === 'offset' || start.kind === 'position') && parts.length > 0) {
    // The command refuses an offset that a partition does not have.
    const offsets = new Map(parts.map(({ partition, start }) => [partition,
      Math.min(start, topic.partitions[partition]?.high_watermark ?? start)]))
    from = offsets.size === 1
      ? `${[...offsets.values()][0]}`
      : positionText({ offsets, topicId: topic.id })
  }
  const isNewest = !from && !isSearch
  const partitions = [...selected ?? []].map(index => ` --partition ${index}`).join('')
  return terminal(`quipu consume${partitions}`, [topic.name], {
    '--key': options.key, '--contains': options.contains, '--filter': options.filter,
    '--from': from, '--last': isNewest && PAGE_RECORDS, '--until-end': !isNewest, '-o': 'json',
  })
}
