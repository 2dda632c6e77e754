// The dialog that resets the offsets of a group or queue.

import { callPages } from './calls.js'
import { ask, h, table } from './elements.js'
import { parseTime } from './input.js'
import { page } from './page.js'
import { between, count, localTime, some, sum } from './text.js'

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
  const change = async (values, validate_only) => {
    const topics = partitionsOf(values.partitions)
    const request = { group, topics, target: targetOf(values), validate_only }
    const { resets } = await callPages('GroupService/ResetOffsets', request)
    const failed = resets.filter(({ error }) => error)
    if (failed.length > 0) {
      const { topic, partition, error } = failed[0]
      throw new Error(`The reset fails in ${failed.length} of ${some(resets.length, 'partition')}. `
        + `${topic}/${partition}: ${error.message}`)
    }
    return resets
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
      const resets = await change(values, true)
      return [describe(resets), `Reset ${some(resets.length, 'partition')}`]
    },
    run: values => change(values, false).then(page.draw),
  })
}

function describe(resets) {
  const replayed = sum(resets, reset => between(reset.new_offset, reset.old_offset, reset.skips))
  const skipped = sum(resets, reset => between(reset.old_offset, reset.new_offset, reset.skips))
  const unfinished = sum(resets, ({ unfinished }) => Number(unfinished ?? 0))
  const changed = resets.filter(({ old_offset, new_offset }) => old_offset !== new_offset)
  const row = ({ topic, partition, old_offset, new_offset }) =>
    ({ cells: [`${topic}/${partition}`, count(old_offset), count(new_offset)] })
  const hidden = changed.length - PREVIEWED_MAX
  return [
    h('p', {}, `${some(replayed, 'record')} will be replayed. `,
      h(skipped > 0 ? 'b.bad' : 'span', {}, `${some(skipped, 'record')} will be skipped.`)),
    unfinished > 0 && h('p.bad', {}, `The queue forgets ${some(unfinished, 'unfinished record')}: `
      + 'dead letters, and leased, retrying and delayed records. '
      + 'Only those from the new offset on are delivered again.'),
    table([['Partition', 'w'], ['Offset now', 'n'], ['New offset', 'n']],
      changed.slice(0, PREVIEWED_MAX).map(row), 'No offset changes.'),
    hidden > 0 && h('p.dim', {}, `And ${some(hidden, 'further partition')}.`),
  ]
}
