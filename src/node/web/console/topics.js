// The screen of all topics.

import { call, callPages } from './calls.js'
import { ask, button, h, link, table, terminal } from './elements.js'
import { shortName } from './groups.js'
import { rateOf } from './metrics.js'
import { page } from './page.js'
import { count, rate, size, sum } from './text.js'

const KEEP = [['7days', '7 days'], ['30days', '30 days'], ['365days', 'a year'], ['unlimited', 'ever']]
// Longer lists would make the page slow. The field for names finds the others.
const SHOWN_MAX = 500
const SUGGESTED_MAX = 20

export function createTopic() {
  const create = ({ name, partitions, keep }, validate_only) => call('TopicService/CreateTopic', {
    name, partition_count: Number(partitions), config: { retention_ms: keep }, validate_only,
  })
  ask({
    title: 'New topic',
    action: 'Create',
    fields: [
      { name: 'name', label: 'Name', required: true },
      { name: 'partitions', label: 'Partitions', type: 'number', value: 6, min: 1 },
      { name: 'keep', label: 'Keep records for', options: KEEP },
    ],
    preview: async values => {
      if (values.name) await create(values, true)
      return ['']
    },
    run: async values => {
      await create(values, false)
      location.hash = `topic/${values.name}`
    },
  })
}

// Says that no topic has the name in the search field. It can be a text in a record.
const nothingFound = topics => [`No topic has such a name. Search for “${page.search}” in the records of `,
  topics.slice(0, SUGGESTED_MAX).map(({ name }, n) => [n > 0 && ', ', link(name, 'topic', name, page.search)])]

// Returns a function that finds the groups of a topic. Groups can name topics by patterns.
function readersOf(groups) {
  const all = groups.flatMap(({ name, topics }) => topics.map(topic => ({ topic, name })))
  const byTopic = Map.groupBy(all, ({ topic }) => topic)
  const patterns = all.filter(({ topic }) => topic.includes('*')).map(({ topic, name }) =>
    ({ name, pattern: new RegExp(`^${topic.replace(/[.+]/g, '\\$&').replaceAll('*', '.*')}$`) }))
  return topic => [...byTopic.get(topic) ?? [], ...patterns.filter(({ pattern }) => pattern.test(topic))].map(({ name }) => name)
}

export async function topics() {
  const [{ topics }, { groups }] = await Promise.all([
    callPages('TopicService/ListTopics'), callPages('GroupService/ListGroups'),
  ])
  const found = topics.filter(({ name }) => name.includes(page.search)).slice(0, SHOWN_MAX)
  const rates = new Map(found.map(({ name }) => [name, rateOf('quipu_topic_produced_records_total', { topic: name })]))
  const readers = readersOf(groups)
  const most = Math.max(...rates.values(), 1)
  const row = ({ name, partition_count, size_bytes }) => ({ cells: [
    link(name, 'topic', name),
    count(partition_count),
    size(Number(size_bytes ?? 0)),
    `${rate(rates.get(name))}/s`,
    h('meter', { max: most, value: rates.get(name) }),
    `${rate(rateOf('quipu_topic_fetched_records_total', { topic: name }))}/s`,
    readers(name).map(group => [link(shortName(group), 'group', group), ' ']),
  ] })
  return [
    h('h1', {}, 'Topics', h('small', {}, `${count(topics.length)} with ${size(sum(topics, topic => Number(topic.size_bytes ?? 0)))}`),
      h('span.grow'), button('New topic', createTopic, 'go')),
    table([['Topic'], ['Partitions', 'n x'], ['Size', 'n'], ['Stored', 'n'], ['', 'x'], ['Read', 'n x'], ['Groups', 'w']],
      found.map(row), page.search && topics.length > 0 ? nothingFound(topics) : 'None yet.'),
    terminal('quipu topic list'),
  ]
}
