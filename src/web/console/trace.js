// The screen of one record: its history, and its present state in each group.

import { may, mayChange } from './access.js'
import { recordsAt } from './address.js'
import { callPages, hasCode, isTemporary, messageOf } from './calls.js'
import { button, h, link, table, terminal, time, withCommands } from './elements.js'
import { page } from './page.js'
import { idOf } from './values.js'

/**
 * @import { Message } from './calls.js'
 * @import { Place } from './values.js'
 */

/** @type {Record<string, string>} */
const STATES = {
  RECORD_STATE_DONE: 'nothing left to do: see the history',
  RECORD_STATE_NOT_MATCHING: 'not matching the present filter',
}

/**
 * A trace reads the log after its record, so the screen repeats the call only on request, and after
 * a temporary error.
 * @type {Promise<Message> | null}
 */
let traced = null
addEventListener('hashchange', () => { traced = null })

/**
 * A standby refuses traces, as it refuses changes.
 * @param {string} topic
 */
const mayTrace = topic => may('read', topic) && mayChange('manage', topic)

/** @param {Place} place */
export const traceLink = ({ topic, partition, offset }) =>
  mayTrace(topic) && link('Trace', 'trace', topic, partition, offset)

/** @type {(topic: string, partition: string, offset: string) => Promise<unknown[]>} */
export async function trace(topic, partition, offset) {
  const place = { topic, partition: Number(partition), offset: Number(offset) }
  const href = recordsAt(topic, { partition, from: offset })
  const title = ['Trace', h('small', {}, h('a', { href }, idOf(place))), h('span.grow')]
  if (!mayTrace(topic)) {
    return [h('h1', {}, title), h('p.dim', {}, page.cluster.is_standby
      ? 'Only the primary can trace a record.'
      : 'A trace needs the permissions to read and to manage the topic.')]
  }
  const refresh = () => {
    traced = null
    page.draw()
  }
  return [
    h('h1', {}, title, button('Refresh', refresh)),
    await content(place),
    terminal('quipu trace', [topic, partition, offset]),
  ]
}

/** @param {Place} place */
async function content(place) {
  const attempt = traced ??= callPages('GroupService/TraceRecord', place)
    .then(response => ({ ...response, tracedMs: Date.now() }))
  try {
    return tables(await attempt)
  } catch (error) {
    if (isTemporary(error) || hasCode(error, 'unauthenticated')) {
      if (traced === attempt) traced = null
      throw error
    }
    return h('div.note.bad', { role: 'alert' }, withCommands(messageOf(error)))
  }
}

/** @param {Message} response */
function tables({ events, groups, tracedMs }) {
  /** @param {string} name */
  const words = name => name.replace(/^(TRACE_KIND|RECORD_STATE)_/, '').replace('_', ' ')
    .toLowerCase()
  /** @param {string} name */
  const groupLink = name => name && link(name, 'group', name)
  /** @param {Message} status */
  const stateRow = ({ group, state, error }) =>
    ({ cells: [groupLink(group), STATES[state] ?? words(state), error] })
  /** @param {Message} event */
  const eventRow = ({ time_ms, group, delivery, kind, error }) => ({
    cells: [time(time_ms, 3), groupLink(group), delivery > 0 && `${delivery}`, words(kind), error],
  })
  return [
    h('p.dim', {}, 'As of ', time(tracedMs), '.'),
    table([['Group or queue'], ['State', 'b'], ['Last error', 'w m']], groups.map(stateRow),
      'No group or queue reads the topic.'),
    h('h2', {}, 'History'),
    table([['Time', 'm b'], ['Group or queue', 'b'], ['Delivery', 'n x'], ['Event'],
      ['Error', 'w m x']], events.map(eventRow)),
  ]
}
