// The screens of consumer groups and of queues. In the API, a queue is a group with another mode.

import { may, mayChange, mayReadThrough, maySee } from './access.js'
import { address, addressOf, recordsAt } from './address.js'
import { call, callPages } from './calls.js'
import { askToChange, saveChange } from './change.js'
import { ask, report } from './dialog.js'
import { button, figures, h, link, longTable, table, terminal, time } from './elements.js'
import { bindingsOf } from './exchanges.js'
import { lastHour } from './history.js'
import { namesIn } from './input.js'
import { sumOf, trend } from './metrics.js'
import { page } from './page.js'
import { queue } from './queue.js'
import { reset } from './reset.js'
import { UNLIMITED } from './settings.js'
import { subscriptions } from './subscriptions.js'
import { count, countFound, duration, rate, some, sum } from './text.js'
import { longTransactions } from './transactions.js'

const KINDS = {
  GROUP_MODE_ORDERED: 'consumer group',
  GROUP_MODE_CLASSIC: 'Kafka consumer group',
  GROUP_MODE_LINK: 'link',
  GROUP_MODE_QUEUE: 'queue',
  GROUP_MODE_KEYED_QUEUE: 'queue, ordered by key',
}
const STARTS = [
  ['LOG_BOUNDARY_EARLIEST', 'earliest: the first record'],
  ['LOG_BOUNDARY_LATEST', 'latest: only new records'],
]
// An older record that a group has not read is worth a look.
const LATE_MS = 60_000
// FetchOffsets waits for a partition without a leader until its time is up.
const OFFSETS_MS = 4000

const isQueue = ({ mode }) => ['GROUP_MODE_QUEUE', 'GROUP_MODE_KEYED_QUEUE'].includes(mode)
const nounOf = group => isQueue(group) ? 'queue' : 'group'

// Returns the name of a group. Those of links have the long id of a cluster in their names.
const shortName = name => name.replace(/^(link\.\w{8})[\w-]+/, '$1…')

export const groupLink = group =>
  maySee(group) ? link(shortName(group.name), nounOf(group), group.name) : shortName(group.name)

export const nothingListed = () => may('monitor') ? 'None yet.' : 'None that you may see.'

const oldestOf = group => Number(group.lag_ms ?? 0)
const deadLettersOf = ({ name }) => sumOf('quipu_queue_dead_letters', { group: name })

// Returns true if a group may have a partition without a leader. An unknown lag alone is no sign,
// because most links have none, and neither has a Kafka group before its first commit.
const isOffline = ({ mode, lag, lag_is_lower_bound }) => page.cluster.offline_partitions > 0
  && mode !== 'GROUP_MODE_LINK' && (lag === undefined || lag_is_lower_bound)

const needsAttention = group =>
  isOffline(group) || oldestOf(group) > 2000 || deadLettersOf(group) > 0

const age = ms => h('span', { class: ms > LATE_MS && 'warn' }, duration(ms))

// Returns the lag of a group, which may be unknown in some or all of its partitions.
function lagText({ lag, lag_is_lower_bound }) {
  if (lag === undefined) return 'unknown'
  return lag_is_lower_bound ? `at least ${count(lag)}` : count(lag)
}

// Adds up the lags of partitions, in the form that ListGroups returns.
function totalLag(offsets) {
  const lag = sum(offsets, offset => Number(offset.lag ?? 0))
  const lag_is_lower_bound = offsets.some(offset => offset.lag === undefined)
  return { lag: lag_is_lower_bound && lag === 0 ? undefined : lag, lag_is_lower_bound }
}

// Returns how the lag changes. Only a complete lag allows a forecast.
function progress(name, { lag = 0, lag_is_lower_bound }) {
  const change = trend('quipu_group_lag_records', { group: name })
  if (lag_is_lower_bound || lag < 20 || change === undefined) return ''
  if (change > 0.2) return h('span.warn', {}, `grows by ${rate(change)}/s`)
  return change < -0.2 ? `done in ${duration(lag / -change * 1000)}` : 'stays'
}

// The columns of the lists, each with its classes and its cell.
const COLUMNS = {
  'Name': ['', groupLink],
  'Kind': ['x', ({ mode }) => KINDS[mode]],
  'Lag': ['n', group => h('span', { class: isOffline(group) && 'bad' }, lagText(group))],
  'Oldest': ['n', group => oldestOf(group) > 0 && age(oldestOf(group))],
  'Trend': ['x', group => progress(group.name, group)],
  'Dead letters':
    ['n', group => deadLettersOf(group) > 0 && h('span.bad', {}, count(deadLettersOf(group)))],
  'Members': ['n', group => count(group.member_count)],
  'Topics': ['w x', ({ topics }) => topics.join(', ')],
}

// Returns a table with all columns except the one named `without`.
function groupTable(groups, without, empty) {
  const columns = Object.entries(COLUMNS).filter(([name]) => name !== without)
  const sorted = groups.sort((a, b) => isOffline(b) - isOffline(a) || oldestOf(b) - oldestOf(a))
  return longTable(columns.map(([name, [classes]]) => [name, classes]),
    sorted, group => ({ cells: columns.map(([, [, cell]]) => cell(group)) }), empty)
}

export const attentionTable = groups =>
  groupTable(groups.filter(needsAttention), 'Members', 'None.')

async function list(noun, title, without, create) {
  const { groups } = await callPages('GroupService/ListGroups')
  const all = groups.filter(group => nounOf(group) === noun)
  const found = all.filter(({ name }) => name.includes(page.search))
  return [
    h('h1', {}, title, h('small', {}, countFound(found.length, all.length)), h('span.grow'),
      create && button(`New ${noun}`, create, 'go')),
    groupTable(found, without, page.search ? `No ${noun} has such a name.` : nothingListed()),
    terminal(`quipu ${noun} list`),
  ]
}

export const mayCreateGroup = () => mayChange('group') && may('read')

export const groups = () =>
  list('group', 'Consumer groups', 'Dead letters', mayCreateGroup() && createGroup)
export const queues = () => list('queue', 'Queues', 'Members', mayCreateGroup() && createQueue)

// The first reader of a topic that keeps records until they are consumed can make it delete some.
const create = request => saveChange({ create_group: request }, {
  title: `The new ${nounOf(request)} ${request.name} deletes records`,
  action: 'Create and delete records',
  done: () => { location.hash = addressOf(nounOf(request), request.name) },
})

const createGroup = () => ask({
  title: 'New consumer group',
  text: 'One member at a time reads each partition, in the order of its records.',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    { name: 'topics', label: 'Topics', required: true, placeholder: 'orders, payments' },
    { name: 'boundary', label: 'Start at', options: STARTS },
  ],
  run: ({ name, topics, boundary }) =>
    create({ name, topics: namesIn(topics), start: { boundary } }),
})

export const createQueue = () => ask({
  title: 'New queue',
  text: 'Each record goes to one worker, and is delivered again until a worker acknowledges it.',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    { name: 'source', label: 'Records come from',
      options: [
        ...may('create') ? [['own', 'a new topic of the same name']] : [],
        ['existing', 'existing topics'],
      ],
      hint: 'A new topic keeps its records until they are consumed, and ends with the queue.' },
    { name: 'topics', label: 'Topics', required: true, placeholder: 'orders, payments',
      when: ({ source }) => source === 'existing' },
    { name: 'boundary', label: 'Start at', options: STARTS,
      when: ({ source }) => source === 'existing' },
    { name: 'ordered', label: 'Ordered by key', type: 'checkbox' },
  ],
  run: ({ name, source, topics, boundary, ordered }) => create({
    name,
    mode: ordered ? 'GROUP_MODE_KEYED_QUEUE' : 'GROUP_MODE_QUEUE',
    ...source === 'own'
      ? { own_topic: { config: { ...UNLIMITED, retention: 'consumed' } } }
      : { topics: namesIn(topics), start: { boundary } },
  }),
})

export async function group(name) {
  const [{ group }, { offsets }] = await Promise.all([
    callPages('GroupService/DescribeGroup', { group: name }),
    callPages('GroupService/FetchOffsets', { group: name }, { timeoutMs: OFFSETS_MS }),
  ])
  // A link that knows only the name can lead to the wrong section.
  const { screen, names } = address()
  if (screen === (isQueue(group) ? 'group' : 'queue') && names[0] === name) {
    location.replace(addressOf(nounOf(group), name))
  }
  const topics = group.topics.flatMap((topic, n) =>
    [n > 0 && ', ', topic.includes('*') ? topic : link(topic, 'topic', topic)])
  const pause = () =>
    call('GroupService/AlterGroup', { group: name, paused: !group.paused }).then(page.draw, report)
  const isChangeable = mayChange('group', name)
  const title = h('h1', {}, shortName(name),
    h('small', {}, `${KINDS[group.mode]} · reads `, topics), h('span.grow'),
    h('span.row', {},
      isChangeable && isQueue(group) && button(group.paused ? 'Resume' : 'Pause', pause),
      isChangeable && mayReadThrough(group) && offsets.length > 0
        && button('Reset…', () => reset(name, shortName(name), offsets)),
      isChangeable && (group.own_topics.length === 0 || may('manage', name))
        && button('Delete…', () => remove(group), 'no')))
  if (group.mode === 'GROUP_MODE_LINK' && offsets.length === 0) {
    return [title, h('p', {}, 'This group stands for a cluster that copies these topics. '
      + 'The console of that cluster shows its lag.'), terminal('quipu group describe', [name])]
  }
  const transactions = await longTransactions(offsets.map(({ topic }) => topic))
  const hasFilters = !['GROUP_MODE_LINK', 'GROUP_MODE_CLASSIC'].includes(group.mode)
  const filters = hasFilters ? subscriptions(group, isQueue(group)) : []
  if (isQueue(group)) filters.push(await bindingsOf(name))
  const content = await (isQueue(group) ? queue : consumerGroup)(group, offsets, filters)
  return [title, transactions, content]
}

const remove = group => askToChange({
  title: `Delete the ${nounOf(group)} ${shortName(group.name)}?`,
  confirmation: group.name,
  action: 'Delete',
  // The plan names the other readers of the queue's topic.
  changeOf: () => ({ delete_group: { group: group.name, force: true, with_shared_topics: true } }),
  done: () => { location.hash = `${nounOf(group)}s` },
})

const nameOf = ({ member_id, instance_id, client_id }) =>
  instance_id || client_id || member_id.slice(0, 8)

// Names a member that is connected, but does not continue.
const stalled = member => h('div.note', {}, h('b', {}, nameOf(member)),
  ` at ${member.address} has committed nothing since `, time(member.stalled_since_ms),
  ', although records are waiting for it.',
  h('div.dim', {}, 'See the log of this client. If you end it, other members get its partitions.'))

function consumerGroup({ name, members }, offsets, filters) {
  const names = new Map(members.map(member =>
    [member.member_id, h('span', { title: member.address }, nameOf(member))]))
  const total = totalLag(offsets), { lag } = total
  const most = Math.max(1, ...offsets.map(offset => Number(offset.lag ?? 0)))
  const oldest = Math.max(0, ...offsets.map(oldestOf))
  const lacksCommit = offsets.some(({ lag, error }) => lag === undefined && !error)
  const silent = offsets.filter(({ error }) => error).length
  const nextRecord = ({ topic, partition, next_offset: from }) => may('read', topic)
    ? h('a', { href: recordsAt(topic, { partition, from }) }, count(from))
    : count(from)
  const row = offset => ({ cells: [
    offset.topic,
    `${offset.partition}`,
    offset.lag === undefined ? '–' : nextRecord(offset),
    offset.error ? '–' : count(offset.high_watermark),
    lagText(offset),
    offset.lag !== undefined && h('meter', { max: most, value: offset.lag }),
    offset.lag > 0 && age(offset.lag_ms),
    names.get(offset.member_id)?.cloneNode(true) ?? h('span.bad', {}, 'none'),
  ] })
  return [
    members.filter(({ stalled_since_ms }) => Number(stalled_since_ms) > 0).map(stalled),
    silent > 0 && h('div.note.bad', {},
      `These numbers omit ${some(silent, 'partition')} without a leader that answers.`),
    lacksCommit && h('p.dim', {},
      'The lag of a partition is unknown until a Kafka client commits there.'),
    figures(
      { label: 'Lag', value: lagText(total), unit: lag !== undefined && 'records',
        line: !total.lag_is_lower_bound && lastHour(name).lag },
      { label: 'Age of the oldest record', value: lag > 0 ? duration(oldest) : '–',
        kind: oldest > LATE_MS && 'warn' },
      { label: 'Trend', value: progress(name, total) || (lag === 0 ? 'up to date' : '–') },
      { label: 'Members', value: count(members.length), kind: members.length === 0 && 'bad' }),
    table([['Topic', 'b'], ['Partition', 'n'], ['Offset', 'n x'], ['End', 'n x'], ['Lag', 'n'],
      ['Share of the highest lag', 'x'], ['Oldest', 'n'], ['Member', 'w m']],
    offsets.map(row), 'The topics have no partitions yet.'),
    filters,
    terminal('quipu group describe', [name]),
  ]
}
