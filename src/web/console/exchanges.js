// The screens of exchanges, which route each published record to any number of queues.

import { call, callPages } from './calls.js'
import { askToChange } from './change.js'
import { ask, button, h, link, table, terminal } from './elements.js'
import { page } from './page.js'
import { count } from './text.js'

const TYPES = [
  ['EXCHANGE_TYPE_DIRECT', 'direct: the key of a record is that of the binding'],
  ['EXCHANGE_TYPE_FANOUT', 'fanout: each binding matches'],
  ['EXCHANGE_TYPE_TOPIC', 'topic: the key matches a pattern like order.*.paid'],
  ['EXCHANGE_TYPE_HEADERS', 'headers: a record has the headers of the binding'],
]
const SHOWN_MAX = 500

const typeOf = ({ type }) => type.replace('EXCHANGE_TYPE_', '').toLowerCase()
const exchangeLink = name => link(name, 'exchange', name)
const change = (method, request) => call(`ExchangeService/${method}`, request).then(page.draw)
const listBindings = async request =>
  (await callPages('ExchangeService/ListBindings', request)).bindings

const settingsOf = ({ alternate, delayed, internal, auto_delete }) => [
  alternate && `other records go to ${alternate}`,
  delayed && 'delayed',
  internal && 'only for other exchanges',
  auto_delete && 'ends with its last binding',
].filter(Boolean).join(' · ')

export async function exchanges() {
  const [{ exchanges: all }, bindings] =
    await Promise.all([callPages('ExchangeService/ListExchanges'), listBindings({})])
  const bySource = Map.groupBy(bindings, ({ source }) => source)
  const found = all.filter(({ name }) => name.includes(page.search)).slice(0, SHOWN_MAX)
  const row = exchange => ({ cells: [exchangeLink(exchange.name), typeOf(exchange),
    count(bySource.get(exchange.name)?.length ?? 0), settingsOf(exchange)] })
  const empty = page.search
    ? 'No exchange has such a name.'
    : 'None yet. An exchange gives a copy of each record to the queues whose bindings match.'
  return [
    h('h1', {}, 'Exchanges', h('small', {}, count(all.length)), h('span.grow'),
      button('New exchange', create, 'go')),
    table([['Name'], ['Type'], ['Bindings', 'n'], ['Settings', 'w x']], found.map(row), empty),
    terminal('quipu exchange list'),
  ]
}

export async function exchange(name) {
  const [{ exchanges }, outgoing, incoming] = await Promise.all([
    callPages('ExchangeService/ListExchanges', { prefix: name }),
    listBindings({ source: name }),
    listBindings({ destination: name }),
  ])
  const found = exchanges.find(exchange => exchange.name === name)
  if (!found) throw new Error(`The exchange ${name} does not exist.`)
  const fromExchanges = incoming.filter(({ to_exchange }) => to_exchange)
  return [
    h('h1', {}, name,
      h('small', {}, [`${typeOf(found)} exchange`, settingsOf(found)].filter(Boolean).join(' · ')),
      h('span.grow'),
      h('span.row', {}, button('Bind…', () => bind(found), 'go'),
        button('Delete…', () => remove(name), 'no'))),
    h('h2', {}, 'Bindings'),
    bindingTable(outgoing, 'None, so no queue gets the records of this exchange.'),
    fromExchanges.length > 0 && [h('h2', {}, 'Gets records from'), bindingTable(fromExchanges)],
    terminal('quipu exchange describe', [name]),
  ]
}

// Returns the part of a queue's screen with the bindings that lead to the queue.
export async function bindingsOf(queue) {
  const bindings = (await listBindings({ destination: queue })).filter(it => !it.to_exchange)
  return bindings.length > 0 && [h('h2', {}, 'Bindings'), bindingTable(bindings)]
}

function bindingTable(bindings, empty = undefined) {
  const row = binding => {
    const { source, destination, to_exchange, key } = binding
    const kind = to_exchange ? 'exchange' : 'queue'
    const headers = Object.entries(binding.arguments).map(([name, value]) => `${name}=${value}`)
    return { cells: [
      exchangeLink(source),
      [key, ...headers.sort()].filter(Boolean).join(', '),
      [`${kind} `, link(destination, kind, destination)],
      button('Unbind…', () => unbind(binding)),
    ] }
  }
  return table([['Exchange', 'b'], ['Key and headers', 'w m'], ['Leads to', 'b'], ['', 'b']],
    bindings.slice(0, SHOWN_MAX).map(row), empty)
}

const create = () => ask({
  title: 'New exchange',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    { name: 'type', label: 'Type', options: TYPES },
  ],
  run: async ({ name, type }) => {
    await call('ExchangeService/CreateExchange', { exchange: { name, type } })
    location.hash = `exchange/${name}`
  },
})

// Returns the headers in lines like `region=eu`.
const headersIn = text => Object.fromEntries(text.split('\n').filter(line => line.trim())
  .map(line => line.match(/^([^=]*)=?(.*)/).slice(1).map(part => part.trim())))

const bind = exchange => ask({
  title: `New binding of ${exchange.name}`,
  action: 'Bind',
  fields: [
    { name: 'kind', label: 'Leads to',
      options: [['queue', 'a queue'], ['exchange', 'an exchange']] },
    { name: 'destination', label: 'Name', required: true },
    { name: 'key', label: 'Key', when: () => ['direct', 'topic'].includes(typeOf(exchange)) },
    { name: 'headers', label: 'Headers, one in each line', type: 'area', placeholder: 'region=eu',
      when: () => typeOf(exchange) === 'headers' },
  ],
  run: ({ kind, destination, key, headers = '' }) => change('Bind', { binding: {
    source: exchange.name, destination, to_exchange: kind === 'exchange', key,
    arguments: headersIn(headers),
  } }),
})

const unbind = binding => askToChange({
  title: `Unbind ${binding.destination} from ${binding.source}?`,
  text: `${binding.destination} gets no further records through this binding.`,
  action: 'Unbind',
  changeOf: () => ({ unbind: { binding } }),
  done: page.draw,
})

const remove = name => askToChange({
  title: `Delete ${name}?`,
  text: 'The queues keep their records.',
  action: 'Delete',
  confirmation: name,
  changeOf: () => ({ delete_exchange: { name, force: true } }),
  done: () => { location.hash = 'exchanges' },
})
