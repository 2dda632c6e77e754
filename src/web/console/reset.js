// The dialog that resets the offsets of a group or queue.

import { callPages } from './calls.js'
import { apply, describe, plan } from './change.js'
import { ask, h, table } from './elements.js'
import { parseTime } from './input.js'
import { page } from './page.js'
import { count, localTime, some } from './text.js'

const PREVIEWED_MAX = 8
const TARGETS = [
  ['time', 'a time'],
  ['offset', 'an offset'],
  ['LOG_BOUNDARY_EARLIEST', 'earliest: the first record'],
  ['LOG_BOUNDARY_LATEST', 'latest: only new records'],
]

function targetOf({ to, time, offset }) {
  if (to === 'time') return { time_ms: parseTime(time).getTime() }
  if (to === 'offset') return { offset }
  return { boundary: to }
}

// Returns the partitions for a choice like `orders` or `orders/0`. An empty list stands for all.
function partitionsOf(choice) {
  if (choice === '') return []
  const [topic, ...partitions] = choice.split('/')
  return [{ topic, partitions: partitions.map(Number) }]
}

// `title` is the name that the screen shows, and `offsets` has the partitions of the group.
export function reset(group, title, offsets) {
  const requestOf = values =>
    ({ group, topics: partitionsOf(values.partitions), target: targetOf(values) })
  // The losses that the dialog has shown, by request.
  const shown = new Map()
  const check = resets => {
    const failed = resets.filter(({ error }) => error)
    if (failed.length > 0) {
      const { topic, partition, error } = failed[0]
      throw new Error(`The reset fails in ${failed.length} of ${some(resets.length, 'partition')}. `
        + `${topic}/${partition}: ${error.message}`)
    }
  }
  const topics = [...new Set(offsets.map(({ topic }) => topic))]
  const choices = [
    ['', 'all partitions'],
    ...topics.length > 1 ? topics.map(topic => [topic, `all of ${topic}`]) : [],
    ...offsets.map(({ topic, partition }) => Array(2).fill(`${topic}/${partition}`)),
  ]
  const anHourAgo = Math.floor(Date.now() / 6e4 - 60) * 6e4
  ask({
    title: `Reset the offsets of ${title}`,
    action: 'Reset',
    fields: [
      { name: 'to', label: 'Reset to', options: TARGETS },
      { name: 'time', label: 'Time', type: 'datetime-local', step: 0.001, required: true,
        value: localTime(anHourAgo), when: ({ to }) => to === 'time' },
      { name: 'offset', label: 'Offset', type: 'number', min: 0, required: true,
        when: ({ to }) => to === 'offset' },
      { name: 'partitions', label: 'Partitions', options: choices },
    ],
    preview: async values => {
      const request = requestOf(values)
      const { resets } =
        await callPages('GroupService/ResetOffsets', { ...request, validate_only: true })
      check(resets)
      const losses = await plan({ reset_offsets: request })
      shown.set(JSON.stringify(request), losses)
      const action = `Reset ${some(resets.length, 'partition')}`
      return [[...describe(losses), ...changes(resets)], action]
    },
    run: async values => {
      const request = requestOf(values)
      const accepted = shown.get(JSON.stringify(request))
      do {
        const { reset_offsets: done } = await apply({ reset_offsets: request }, accepted)
        check(done.resets)
        request.page_token = done.next_page_token
      } while (request.page_token)
      page.draw()
    },
  })
}

function changes(resets) {
  const changed = resets.filter(({ old_offset, new_offset }) => old_offset !== new_offset)
  const row = ({ topic, partition, old_offset, new_offset }) =>
    ({ cells: [`${topic}/${partition}`, count(old_offset), count(new_offset)] })
  const hidden = changed.length - PREVIEWED_MAX
  return [
    table([['Partition', 'w'], ['Offset now', 'n'], ['New offset', 'n']],
      changed.slice(0, PREVIEWED_MAX).map(row), 'No offset changes.'),
    hidden > 0 && h('p.dim', {}, `And ${some(hidden, 'further partition')}.`),
  ]
}
