// The screen of one record: its history, and its present state in each group.

import { recordsAt } from './address.js'
import { callPages } from './calls.js'
import { button, h, link, table, terminal, time } from './elements.js'
import { page } from './page.js'

// A trace reads the log after its record, so the screen repeats the call only on request.
let traced = null
addEventListener('hashchange', () => { traced = null })

const words = name =>
  name.replace(/^(TRACE_KIND|RECORD_STATE)_/, '').replace('_', ' ').toLowerCase()
const STATES = {
  RECORD_STATE_DONE: 'nothing left to do: see the history',
  RECORD_STATE_NOT_MATCHING: 'not matching the present filter',
}
const groupLink = name => name && link(name, 'group', name)

export async function trace(topic, partition, offset) {
  const { events, groups } = await (traced ??= callPages('GroupService/TraceRecord',
    { topic, partition: Number(partition), offset }))
  const refresh = () => {
    traced = null
    page.draw()
  }
  const href = recordsAt(topic, { partition, from: offset })
  return [
    h('h1', {}, 'Trace', h('small', {}, h('a', { href }, `${topic}/${partition}@${offset}`)),
      h('span.grow'), button('Refresh', refresh)),
    table([['Group or queue'], ['State', 'b'], ['Last error', 'w m']],
      groups.map(({ group, state, error }) =>
        ({ cells: [groupLink(group), STATES[state] ?? words(state), error] })),
      'No group or queue reads the topic.'),
    h('h2', {}, 'History'),
    table([['Time', 'm'], ['Group or queue'], ['Delivery', 'n x'], ['Event'],
      ['Error', 'w m x']], events.map(event => ({ cells: [
      time(event.time_ms, 3), groupLink(event.group), event.delivery > 0 && `${event.delivery}`,
      words(event.kind), event.error] }))),
    terminal('quipu trace', [topic, partition, offset]),
  ]
}
