// The screen of all topics.

import { matches, may, mayChange } from './access.js'
import { addressOf, placeOf, recordsAt } from './address.js'
import { call, callPages } from './calls.js'
import { ask } from './dialog.js'
import { button, h, link, longTable, terminal } from './elements.js'
import { groupLink, nothingListed } from './groups.js'
import { rateOf } from './metrics.js'
import { page } from './page.js'
import { UNLIMITED } from './settings.js'
import { count, countFound, perSecond, size, sum } from './text.js'

// The choices for the retention of a new topic. The first one is the default.
const KEEP = {
  'forever': {},
  'until consumed': { 'retention': 'consumed' },
  'for 1 day': { 'retention.ms': '1d' },
  'for 7 days': { 'retention.ms': '7d' },
  'for 30 days': { 'retention.ms': '30d' },
  'for 365 days': { 'retention.ms': '365d' },
  'up to 1 GiB per partition': { 'retention.bytes': '1GiB' },
  'up to 10 GiB per partition': { 'retention.bytes': '10GiB' },
}
const SUGGESTED_MAX = 20

export const createTopic = () => ask({
  title: 'New topic',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    { name: 'partitions', label: 'Partitions', type: 'number', value: 6, min: 1 },
    { name: 'keep', label: 'Keep records', options: Object.keys(KEEP).map(text => [text, text]) },
  ],
  run: async ({ name, partitions, keep }) => {
    const config = { ...UNLIMITED, ...KEEP[keep] }
    await call('TopicService/CreateTopic', { name, partition_count: Number(partitions), config })
    location.hash = addressOf('topic', name)
  },
})

export const withCommas = items => items.map((item, n) => [n > 0 && ', ', item])

const suggest = (items, show) => [withCommas(items.slice(0, SUGGESTED_MAX).map(show)),
  items.length > SUGGESTED_MAX && ` and ${count(items.length - SUGGESTED_MAX)} more`]

// Says that no topic has the name in the search field. It can be a place, or a text in a record.
function nothingFound(topics) {
  if (placeOf(page.search)) return `Press Enter to go to ${page.search}.`
  const search = ({ name }) => h('a', { href: recordsAt(name, { contains: page.search }) }, name)
  const readable = topics.filter(({ name }) => may('read', name))
  return ['No topic has such a name.', readable.length > 0 &&
    [` Search for “${page.search}” in the records of `, suggest(readable, search)]]
}

// Returns a function that finds the groups of a topic. Groups can name topics by patterns.
export function readersOf(groups) {
  const all = groups.flatMap(group => group.topics.map(topic => ({ topic, group })))
  const byTopic = Map.groupBy(all, ({ topic }) => topic)
  const patterns = all.filter(({ topic }) => topic.includes('*'))
  return topic => {
    const matching = patterns.filter(pattern => matches(pattern.topic, topic))
    return [...byTopic.get(topic) ?? [], ...matching].map(({ group }) => group)
  }
}

export async function topics() {
  const [{ topics }, { groups }] = await Promise.all([
    callPages('TopicService/ListTopics'), callPages('GroupService/ListGroups'),
  ])
  const found = topics.filter(({ name }) => name.includes(page.search))
  const rates = new Map(found.map(({ name }) =>
    [name, rateOf('quipu_topic_produced_records_total', { topic: name })]))
  const named = groups.filter(({ name }) => page.search && name.includes(page.search))
  const readers = readersOf(groups)
  const most = rates.values().reduce((most, rate) => Math.max(most, rate ?? 0), 1)
  const bound = found.some(({ size_bytes }) => size_bytes === undefined) ? 'at least ' : ''
  const bytes = sum(found, topic => Number(topic.size_bytes ?? 0))
  const row = ({ name, partition_count, size_bytes }) => ({ cells: [
    link(name, 'topic', name),
    count(partition_count),
    size(size_bytes),
    perSecond(rates.get(name)),
    h('meter', { max: most, value: rates.get(name) ?? 0 }),
    perSecond(rateOf('quipu_topic_fetched_records_total', { topic: name })),
    suggest(readers(name), groupLink),
  ] })
  return [
    h('h1', {}, 'Topics',
      h('small', {}, `${countFound(found.length, topics.length)} with ${bound}${size(bytes)}`),
      h('span.grow'), mayChange('create') && button('New topic', createTopic, 'go')),
    longTable([['Topic'], ['Partitions', 'n x'], ['Size', 'n'], ['Produced', 'n'], ['', 'x'],
      ['Consumed', 'n x'], ['Groups and queues', 'w x']],
      found, row, page.search && topics.length > 0 ? nothingFound(topics) : nothingListed()),
    named.length > 0
      && h('p', {}, 'Groups and queues with such a name: ', suggest(named, groupLink)),
    terminal('quipu topic list'),
  ]
}
