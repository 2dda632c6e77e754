// The dialog that resets the offsets of a group or queue.

import { callPages } from './calls.js'
import { apply, askToChange } from './change.js'
import { h, table } from './elements.js'
import { parseTime } from './input.js'
import { page } from './page.js'
import { count, localTime, some } from './text.js'

/** @import {Message} from './calls.js' */

const PREVIEWED_MAX = 8
const TARGETS = [
  ['append_time_ms', 'a time at which records were stored'],
  ['event_time_ms', 'an event time'],
  ['offset', 'an offset'],
  ['LOG_BOUNDARY_EARLIEST', 'earliest: the first record'],
  ['LOG_BOUNDARY_LATEST', 'latest: only new records'],
]

const isTime = (target = '') => target.endsWith('_time_ms')

/** @param {import('./dialog.js').Values} values */
function targetOf({ to = '', time = '', offset }) {
  if (isTime(to)) return { [to]: parseTime(time).getTime() }
  return to === 'offset' ? { offset } : { boundary: to }
}

/** Returns the partitions for a choice like `orders` or `orders/0`. An empty list means all. */
function partitionsOf(choice = '') {
  if (choice === '') return []
  const [topic, ...partitions] = choice.split('/')
  return [{ topic, partitions: partitions.map(Number) }]
}

/** @param {Message[]} resets */
function check(resets) {
  const failed = resets.filter(({ error }) => error)
  if (!failed[0]) return
  const { topic, partition, error } = failed[0]
  throw new Error(`The reset fails in ${failed.length} of ${some(resets.length, 'partition')}. `
    + `${topic}/${partition}: ${error.message}`)
}

/**
 * `title` is the name that the screen shows, and `offsets` has the partitions of the group.
 * @type {(group: string, title: string, offsets: Message[]) => void}
 */
export function reset(group, title, offsets) {
  const topics = [...new Set(offsets.map(({ topic }) => topic))]
  const choices = [
    ['', 'all partitions'],
    ...topics.length > 1 ? topics.map(topic => [topic, `all of ${topic}`]) : [],
    ...offsets.map(({ topic, partition }) => Array(2).fill(`${topic}/${partition}`)),
  ]
  const anHourAgo = Math.floor(Date.now() / 6e4 - 60) * 6e4
  askToChange({
    title: `Reset the offsets of ${title}`,
    action: 'Reset',
    fields: [
      { name: 'to', label: 'Reset to', options: TARGETS },
      { name: 'time', label: 'Time', type: 'datetime-local', step: 0.001, required: true,
        value: localTime(anHourAgo), when: ({ to }) => isTime(to) },
      { name: 'offset', label: 'Offset', type: 'number', min: 0, required: true,
        when: ({ to }) => to === 'offset' },
      { name: 'partitions', label: 'Partitions', options: choices },
    ],
    changeOf: values => ({
      reset_offsets: { group, topics: partitionsOf(values.partitions), target: targetOf(values) },
    }),
    detail: async ({ reset_offsets }) => {
      const { resets } =
        await callPages('GroupService/ResetOffsets', { ...reset_offsets, validate_only: true })
      check(resets)
      return [changes(resets), `Reset ${some(resets.length, 'partition')}`]
    },
    execute: async ({ reset_offsets }, accepted) => {
      let page_token = ''
      do {
        const done = await apply({ reset_offsets: { ...reset_offsets, page_token } }, accepted)
        check(done.reset_offsets.resets)
        page_token = done.reset_offsets.next_page_token
      } while (page_token)
    },
    done: page.draw,
  })
}

/** @param {Message[]} resets */
function changes(resets) {
  const changed = resets.filter(({ old_offset, new_offset }) => old_offset !== new_offset)
  const rows = changed.slice(0, PREVIEWED_MAX).map(({ topic, partition, old_offset, new_offset }) =>
    ({ cells: [`${topic}/${partition}`, count(old_offset), count(new_offset)] }))
  const hidden = changed.length - PREVIEWED_MAX
  return [
    table([['Partition', 'w'], ['Offset now', 'n'], ['New offset', 'n']], rows,
      'No offset changes.'),
    hidden > 0 && h('p.dim', {}, `And ${some(hidden, 'further partition')}.`),
  ]
}
