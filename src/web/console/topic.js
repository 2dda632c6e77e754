// The screen of a topic, with tabs for its records, its partitions and its settings.

import { may, mayChange } from './access.js'
import { activity } from './activity.js'
import { call, callPages } from './calls.js'
import { askToChange } from './change.js'
import { announce, ask } from './dialog.js'
import { button, h, table, terminal } from './elements.js'
import { groupLink } from './groups.js'
import { rateOf } from './metrics.js'
import { page } from './page.js'
import { isWritable, records } from './records.js'
import { send } from './send.js'
import { limitsOf, settings } from './settings.js'
import { count, rate, size, some } from './text.js'
import { readersOf, withCommas } from './topics.js'
import { longTransactions } from './transactions.js'

/**
 * @import { Message } from './calls.js'
 * @typedef {import('./reading.js').Topic & Message} Topic
 */

const TABS = [['Records', ''], ['Partitions', 'partitions'], ['Settings', 'settings']]
const PARTITIONS_MAX = 10_000

/** @type {(name: string, tab?: string) => Promise<unknown[]>} */
export async function topic(name, tab = '') {
  const { hash } = location
  const [{ topic }, transactions, { groups }] = await Promise.all([
    call('TopicService/DescribeTopic', { name }),
    longTransactions([name]),
    callPages('GroupService/ListGroups'),
  ])
  const readers = readersOf(groups)(name).map(groupLink)
  // The user has left the screen, so it must not begin to read.
  if (hash !== location.hash) return []
  const { partitions, config } = topic
  const facts = [
    some(partitions.length, 'partition'),
    some(partitions[0].replicas.length, 'replica'),
    ...limitsOf(config),
    `${rate(rateOf('quipu_topic_produced_records_total', { topic: name }))} records/s`,
  ]
  const received = Number(topic.received_bytes ?? 0)
  const stored = Number(topic.stored_bytes ?? 0)
  if (received > 0) facts.push(`received ${size(received)}, stored ${size(stored)}`)
  const tabs = TABS.map(([text, path]) => h('a', {
    href: `#topic/${name}${path && `/${path}`}`, 'aria-current': path === tab && 'page',
  }, text))
  return [
    h('h1', {}, name, h('small', {}, facts.join(' · '))),
    h('div.tabs', {}, tabs, h('span.grow'),
      isWritable(topic) && button('New record', () => send(name), 'go')),
    // A note that appears must not move the form to another child, which would clear its fields.
    h('div.notes', {}, transactions,
      readers.length > 0 && h('p.dim', {}, 'Read by ', withCommas(readers))),
    content(topic, tab),
  ]
}

/** @type {(topic: Topic, tab: string) => unknown[]} */
function content(topic, tab) {
  const { name, link } = topic
  const describe = terminal('quipu topic describe', [name])
  // A mirror topic follows its origin.
  const mayAlter = mayChange('manage', name) && !link
  if (tab === 'partitions') {
    return [
      replicas(topic.partitions),
      mayAlter && h('div.row', {}, button('Add partitions…', () => addPartitions(topic))),
      describe,
    ]
  }
  if (tab !== 'settings') return [activity(topic), records(topic)]
  // A standby deletes only the topics that it has set aside.
  const mayDelete = (name.startsWith('__diverged.') ? may : mayChange)('manage', name)
  return [
    settings(topic),
    h('div.row', {},
      mayAlter && button('Delete all records…', () => deleteRecords(topic), 'no'),
      mayDelete && button('Delete topic…', () => deleteTopic(topic), 'no')),
    describe,
  ]
}

/** @param {Message[]} partitions */
function replicas(partitions) {
  /** @param {Message} replica */
  const problem = ({ node_id, reason }) => `node ${node_id} `
    + reason.replace(/^UNAVAILABLE_REASON_(NODE_)?/, '').toLowerCase()
  return table([['Partition', 'n'], ['Leader', 'n'], ['Replicas', 'm b'],
    ['First offset', 'n x'], ['End', 'n'], ['Problems', 'w']],
  partitions.map(partition => ({ cells: [
    `${partition.index}`,
    partition.leader_id ? `node ${partition.leader_id}` : h('span.bad', {}, 'none'),
    partition.replicas.join(' '),
    count(partition.log_start_offset),
    count(partition.high_watermark),
    h('span.bad', {}, partition.unavailable_replicas.map(problem).join(', ')),
  ] })))
}

/** @param {Topic} topic */
const addPartitions = ({ name, partitions }) => ask({
  title: `Add partitions to ${name}?`,
  text: `The topic has ${some(partitions.length, 'partition')}. Partitions cannot be removed. `
    + 'New records of a key may go to another partition than its earlier ones, so only queues '
    + 'that are ordered by key keep the order between them.',
  action: 'Add partitions',
  fields: [{ name: 'total', label: 'New number of partitions', type: 'number', required: true,
    min: partitions.length + 1, max: PARTITIONS_MAX, value: partitions.length + 1 }],
  run: async ({ total }) => {
    const partition_count = Number(total)
    // An attempt whose response was lost may have added them.
    const { topic } = await call('TopicService/DescribeTopic', { name })
    if (topic.partitions.length !== partition_count) {
      await call('TopicService/AddPartitions', { name, partition_count })
    }
    announce(`${name} has ${some(partition_count, 'partition')}.`)
    page.draw()
  },
})

/** @param {Topic} topic */
const deleteRecords = ({ name }) => askToChange({
  title: `Delete all records of ${name}?`,
  text: 'They are deleted permanently, consumed or not. '
    + 'The topic, its settings, its groups and its queues stay.',
  confirmation: name,
  action: 'Delete all records',
  changeOf: () => ({ delete_all_records: { name } }),
  done: () => { location.hash = `topic/${name}` },
})

/** @param {Topic} topic */
const deleteTopic = ({ name, id }) => askToChange({
  title: `Delete the topic ${name}?`,
  text: 'The topic is deleted permanently.',
  confirmation: name,
  action: 'Delete topic',
  // With the id, a topic that was created again under this name is not deleted.
  changeOf: () => ({ delete_topic: { name, id } }),
  done: () => { location.hash = 'topics' },
})
