// The screens of all groups, and of one group.

import { call, callPages } from './calls.js'
import { ask, button, figures, h, link, table, terminal, time } from './elements.js'
import { lastHour } from './history.js'
import { sumOf, trend } from './metrics.js'
import { page } from './page.js'
import { queue } from './queue.js'
import { subscriptions } from './subscriptions.js'
import { count, duration, rate, some, sum } from './text.js'
import { longTransactions } from './transactions.js'

const MODES = { QUEUE: 'queue', KEYED_QUEUE: 'queue by key', CLASSIC: 'Kafka', LINK: 'link', STREAM: 'stream' }
// An older record that a group has not read is worth a look.
const LATE_MS = 60_000
const SHOWN_MAX = 500

const modeOf = group => MODES[group.mode.replace('GROUP_MODE_', '')]
const isQueue = group => modeOf(group).startsWith('queue')

// Returns the name of a group. Those of links have the long id of a cluster in their names.
export const shortName = name => name.replace(/^(link\.\w{8})[\w-]+/, '$1…')

const unreadBy = group => Number(group.lag ?? 0)
const oldestOf = group => Number(group.lag_ms ?? 0)
const deadLettersOf = ({ name }) => sumOf('quipu_queue_dead_letters', { group: name })

export const needsAttention = group => oldestOf(group) > 2000 || deadLettersOf(group) > 0

const age = ms => h('span', { class: ms > LATE_MS && 'warn' }, duration(ms))

// Returns how the number of unread records changes.
function progress(name, unread) {
  const change = trend('quipu_group_lag_records', { group: name })
  if (unread < 20 || change === undefined) return ''
  if (change > 0.2) return h('span.warn', {}, `grows by ${rate(change)}/s`)
  return change < -0.2 ? `done in ${duration(unread / -change * 1000)}` : 'stays'
}

export function groupTable(groups, empty) {
  const columns = [['Group'], ['Mode', 'x'], ['Unread', 'n'], ['Oldest', 'n'], ['Trend', 'x'], ['Dead letters', 'n'],
    ['Members', 'n x'], ['Topics', 'w x']]
  const sorted = groups.sort((a, b) => oldestOf(b) - oldestOf(a)).slice(0, SHOWN_MAX)
  return table(columns, sorted.map(group => {
    const { name, member_count, topics } = group, oldest = oldestOf(group), dead = deadLettersOf(group)
    return { cells: [
      link(shortName(name), 'group', name),
      modeOf(group),
      count(unreadBy(group)),
      oldest > 0 && age(oldest),
      progress(name, unreadBy(group)),
      dead > 0 && h('span.bad', {}, count(dead)),
      isQueue(group) ? '' : count(member_count),
      topics.join(', '),
    ] }
  }), empty)
}

export async function groups() {
  const { groups } = await callPages('GroupService/ListGroups')
  return [
    h('h1', {}, 'Groups', h('small', {}, count(groups.length))),
    groupTable(groups.filter(({ name }) => name.includes(page.search)), page.search ? 'No group has such a name.' : 'None yet.'),
    terminal('quipu group list'),
  ]
}

export async function group(name) {
  const [{ group }, { offsets }] = await Promise.all([
    callPages('GroupService/DescribeGroup', { group: name }), callPages('GroupService/FetchOffsets', { group: name }),
  ])
  const topics = group.topics.flatMap((topic, n) => [n > 0 && ', ', topic.includes('*') ? topic : link(topic, 'topic', topic)])
  const pause = () => call('GroupService/AlterGroup', { group: name, paused: !group.paused }).then(page.draw)
  const title = h('h1', {}, shortName(name), h('small', {}, `${modeOf(group)} · reads `, topics), h('span.grow'),
    isQueue(group) && button(group.paused ? 'Resume' : 'Pause', pause),
    button('Read again or skip…', () => reset(name)))
  const transactions = await longTransactions(offsets.map(({ topic }) => topic))
  const filters = ['link', 'Kafka'].includes(modeOf(group)) ? [] : subscriptions(group, isQueue(group))
  return [title, transactions, await (isQueue(group) ? queue : stream)(group, offsets, filters)]
}

const nameOf = ({ member_id, instance_id, client_id }) => instance_id || client_id || member_id.slice(0, 8)

// Names a member that is connected, but does not continue.
const stalled = member => h('div.note', {}, h('b', {}, nameOf(member)), ` at ${member.address} has committed nothing since `,
  time(member.stalled_since_ms), `, although there are ${some(Number(member.lag), 'record')} for it.`,
  h('div.dim', {}, 'See the log of this client. If you end it, other members get its partitions.'))

function stream({ name, members }, offsets, filters) {
  const names = new Map(members.map(member =>
    [member.member_id, h('span', { title: member.address }, nameOf(member))]))
  const unread = sum(offsets, offset => Number(offset.lag))
  const most = Math.max(1, ...offsets.map(offset => Number(offset.lag)))
  const oldest = Math.max(0, ...offsets.map(offset => Number(offset.lag_ms)))
  const row = offset => ({ cells: [
    offset.topic,
    `${offset.partition}`,
    count(offset.next_offset),
    count(offset.high_watermark),
    count(offset.lag),
    h('meter', { max: most, value: offset.lag }),
    offset.lag > 0 && age(offset.lag_ms),
    names.get(offset.member_id)?.cloneNode(true) ?? h('span.bad', {}, 'none'),
  ] })
  return [
    members.filter(({ stalled_since_ms }) => Number(stalled_since_ms) > 0).map(stalled),
    figures(
      { label: 'Unread', value: count(unread), unit: 'records', line: lastHour(name).unread },
      { label: 'Oldest unread', value: unread > 0 ? duration(oldest) : '–', kind: oldest > LATE_MS && 'warn' },
      { label: 'Trend', value: progress(name, unread) || (unread > 0 ? '–' : 'up to date') },
      { label: 'Members', value: count(members.length), kind: members.length === 0 && 'bad' }),
    table([['Topic'], ['Partition', 'n'], ['Next offset', 'n x'], ['End', 'n x'], ['Unread', 'n'], ['', 'x'], ['Oldest', 'n'],
      ['Member', 'w m']], offsets.map(row), 'The topics have no partitions yet.'),
    filters,
    terminal(`quipu group lag ${name}`),
  ]
}

// Asks where a group continues, and changes its offsets.
function reset(name) {
  const target = ({ to, at }) => to === 'time' ? { time_ms: new Date(at).getTime() } : { boundary: to }
  const change = (values, validate_only) =>
    callPages('GroupService/ResetOffsets', { group: name, target: target(values), validate_only })
  const anHourAgo = new Date(Date.now() - 36e5 - new Date().getTimezoneOffset() * 6e4).toISOString().slice(0, 16)
  ask({
    title: `Where does ${shortName(name)} continue?`,
    action: 'Change',
    fields: [
      { name: 'to', label: 'Continue', options: [
        ['time', 'at a time'], ['LOG_BOUNDARY_EARLIEST', 'at the first record'], ['LOG_BOUNDARY_LATEST', 'at the end']] },
      { name: 'at', label: 'Time', type: 'datetime-local', value: anHourAgo },
    ],
    preview: async values => {
      const { resets } = await change(values, true)
      const moves = resets.map(({ old_offset, new_offset }) => new_offset - old_offset)
      const again = sum(moves, move => Math.max(0, -move)), skipped = sum(moves, move => Math.max(0, move))
      return [[
        `${some(again, 'record')} ${again === 1 ? 'is' : 'are'} read again. `,
        h(skipped > 0 ? 'b.bad' : 'span', {}, `${some(skipped, 'record')} ${skipped === 1 ? 'is' : 'are'} skipped.`),
      ], `Change ${some(resets.length, 'partition')}`]
    },
    run: async values => {
      await change(values, false)
      page.draw()
    },
  })
}
