// The main part of a queue's screen: the states of its records.

import { mayChange } from './access.js'
import { button, figures, h } from './elements.js'
import { lastHour } from './history.js'
import { deadLetters } from './letters.js'
import { send } from './send.js'
import { count, some, sum } from './text.js'

/** @import { Message } from './calls.js' */

// After this time without a worker, the screen says so.
const IDLE_MS = 10_000

/** @type {(group: Message, offsets: Message[], filters: unknown[]) => unknown[]} */
export function queue(group, offsets, filters) {
  const { name, paused, topics, webhook } = group
  const isBreakerOpen = offsets.some(offset => offset.breaker_open)
  /** @param {string} field */
  const total = field => sum(offsets, offset => Number(offset[field] ?? 0))
  const dead = total('dead_letters')
  const waiting = Math.max(0, total('lag') - total('leased') - total('retrying'))
  const idle = total('lag') - total('leased') - total('delayed')
  const oldest = Math.max(0, ...offsets.map(offset => Number(offset.lag_ms ?? 0)))
  const silent = offsets.filter(offset => offset.error).length
  /** @param {number} number */
  const known = number => count(silent > 0 && silent === offsets.length ? undefined : number)
  const [topic] = topics
  return [
    h('div.notes', {},
      silent > 0 && h('div.note.bad', {},
        `This page omits ${some(silent, 'partition')} without a leader that answers.`),
      isBreakerOpen && h('div.note.bad', {},
        'The circuit breaker is open, because many records in a row have failed. ' +
        'The records wait until a probe succeeds.'),
      idle > 0 && total('leased') === 0 && oldest > IDLE_MS && !paused && !webhook &&
        !isBreakerOpen && h('div.note', {},
        `${some(idle, 'record')} ${idle === 1 ? 'waits' : 'wait'}, but no worker has any. ` +
        'See whether the workers run.')),
    figures(
      { label: 'Waiting', value: known(waiting), line: lastHour(name).lag },
      { label: 'Leased', value: known(total('leased')) },
      { label: 'Retrying or redriven', value: known(total('retrying')) },
      { label: 'Delayed', value: known(total('delayed')) },
      { label: 'Dead letters', value: known(dead), kind: dead > 0 && 'bad' }),
    filters,
    topics.length === 1 && !topic.includes('*') && mayChange('write', topic)
      && h('div.row', {}, button('New record', () => send(topic))),
    h('h2', {}, 'Dead letters by error'),
    deadLetters(group, offsets),
  ]
}
