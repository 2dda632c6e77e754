// The main part of a queue's screen: the states of its records, and dead letters by error.

import { call } from './calls.js'
import { ask, button, figures, h, link, table, terminal, time } from './elements.js'
import { lastHour } from './history.js'
import { opens, page } from './page.js'
import { count, some, sum } from './text.js'
import { send } from './topic.js'
import { describeValue, fromBase64, textOf } from './values.js'

// The errors come from this many records, and the screen says if there are more.
const READ_MAX = 500
const SHOWN_MAX = 50
// After this time without a worker, the screen says so.
const IDLE_MS = 10_000

export async function queue({ name, paused, topics, webhook }, offsets, filters) {
  const isBreakerOpen = offsets.some(offset => offset.breaker_open)
  const total = field => sum(offsets, offset => Number(offset[field] ?? 0))
  const dead = total('dead_letters')
  const waiting = Math.max(0, total('lag') - total('leased') - total('retrying'))
  const idle = total('lag') - total('leased') - total('delayed')
  const oldest = Math.max(0, ...offsets.map(offset => Number(offset.lag_ms ?? 0)))
  const silent = offsets.filter(offset => offset.error).length
  return [
    silent > 0 && h('div.note.bad', {},
      `These numbers omit ${some(silent, 'partition')} without a leader that answers.`),
    isBreakerOpen && h('div.note.bad', {},
      'The circuit breaker is open, because many records in a row have failed. ' +
      'The records wait until a probe succeeds.'),
    idle > 0 && total('leased') === 0 && oldest > IDLE_MS && !paused && !webhook &&
      !isBreakerOpen && h('div.note', {},
        `${some(idle, 'record')} ${idle === 1 ? 'waits' : 'wait'}, but no worker has any. ` +
        'See whether the workers run.'),
    figures(
      { label: 'Waiting', value: count(waiting), line: lastHour(name).lag },
      { label: 'Leased', value: count(total('leased')) },
      { label: 'Retrying or redriven', value: count(total('retrying')) },
      { label: 'Delayed', value: count(total('delayed')) },
      { label: 'Dead letters', value: count(dead), kind: dead > 0 && 'bad' }),
    filters,
    topics.length === 1 && !topics[0].includes('*')
      && h('div.row', {}, button('New record', () => send(topics[0]))),
    h('h2', {}, 'Dead letters by error'),
    await deadLetters(name, dead),
  ]
}

async function deadLetters(group, total) {
  const list = terminal('quipu queue dead-letters', [group])
  if (total === 0) {
    return [h('p.dim', {}, 'None. Records come here after too many failures.'), list]
  }
  const { records } = await call('QueueService/ListFailedRecords',
    { filter: { group }, with_records: true, page_size: READ_MAX })
  const errors = [...Map.groupBy(records, record => record.error)]
    .sort(([, a], [, b]) => b.length - a.length)
  const [error, failed] = errors.find(([error]) => error === page.picked) ?? errors[0] ?? ['', []]
  const byError = ([text, records]) => ({
    ...opens(text === error, () => { page.picked = text }),
    cells: [count(records.length), text,
      time(Math.min(...records.map(record => record.first_failed_ms))),
      time(Math.max(...records.map(record => record.failed_ms)))],
  })
  const row = ({ topic, partition, offset, failures, failed_ms, record }) => ({ cells: [
    link(`${topic}/${partition}@${offset}`, 'trace', topic, partition, offset),
    `${failures}`, time(failed_ms), textOf(fromBase64(record?.key)),
    describeValue(fromBase64(record?.value)).line,
  ] })
  const change = (...what) => () => settle({ group, error, exact_error: true }, ...what)
  return [
    table([['Records', 'n'], ['Error', 'w m'], ['First', 'x'], ['Last', 'x']], errors.map(byError)),
    records.length < total && h('p.dim', {},
      `The table shows the first ${count(records.length)} of ${count(total)} dead letters.`),
    h('div.row', {}, button('Redrive…', change('RedriveRecords'), 'go'),
      button('Redrive one…', change('RedriveRecords', 1)),
      button('Redrive all…', () => settle({ group }, 'RedriveRecords')),
      h('span.grow'), button('Drop…', change('DropRecords'), 'no')),
    table([['Record', 'm'], ['Failures', 'n x'], ['Last', 'x'], ['Key', 'm x'], ['Value', 'c m']],
      failed.slice(0, SHOWN_MAX).map(row)),
    error ? terminal('quipu queue redrive', [group], { '--exact': true, '--error': error }) : list,
  ]
}

// Redrives or drops the dead letters that a filter selects. The first call only counts them.
function settle(filter, method, max_records = 0) {
  const isDrop = method === 'DropRecords', action = isDrop ? 'Drop' : 'Redrive'
  const change = validate_only =>
    call(`QueueService/${method}`, { filter, max_records, validate_only })
  ask({
    title: `${action} ${filter.exact_error ? 'these' : 'all'} dead letters?`,
    action,
    kind: isDrop ? 'no' : 'go',
    preview: async () => {
      const { records } = await change(true)
      const effect = isDrop
        ? 'No worker will ever process them.'
        : 'They wait for workers again, with a new count of failures.'
      const error = filter.exact_error && [h('code', {}, filter.error), h('br')]
      return [[error, effect],
        `${action} ${some(Number(records), 'record')}`]
    },
    run: async () => {
      await change(false)
      page.draw()
    },
  })
}
