// The screens of exchanges, which route each published record to any number of queues.

import { mayChange } from './access.js'
import { addressOf } from './address.js'
import { call, callPages, isUncertain } from './calls.js'
import { askToChange } from './change.js'
import { announce, ask } from './dialog.js'
import { button, h, link, longTable, terminal } from './elements.js'
import { groupLink } from './groups.js'
import { page } from './page.js'
import { headersField, parseHeaders } from './send.js'
import { count, countFound, some } from './text.js'

/** @import {Message} from './calls.js' */

const TYPES = [
  ['EXCHANGE_TYPE_DIRECT', 'direct: the key of a record is that of the binding'],
  ['EXCHANGE_TYPE_FANOUT', 'fanout: each binding matches'],
  ['EXCHANGE_TYPE_TOPIC', 'topic: the key matches a pattern like order.*.paid'],
  ['EXCHANGE_TYPE_HEADERS', 'headers: a record has the headers of the binding'],
]
// These exchanges always exist.
const BUILT_IN = /(^|\.)amq\.(direct|fanout|topic|headers|match)$/

/** @param {Message} exchange */
const typeOf = ({ type }) => type.replace('EXCHANGE_TYPE_', '').toLowerCase()
/** @param {string} name */
const exchangeLink = name => link(name, 'exchange', name)
/** @type {(request: Message) => Promise<Message[]>} */
const listBindings = async request =>
  (await callPages('ExchangeService/ListBindings', request)).bindings
/** @type {(request: Message) => Promise<Message[]>} */
const listExchanges = async request =>
  (await callPages('ExchangeService/ListExchanges', request)).exchanges

/** @param {Message} exchange */
const settingsOf = ({ alternate, delayed, internal, auto_delete }) => [
  alternate && `other records go to ${alternate}`,
  delayed && 'delayed',
  internal && 'only for other exchanges',
  auto_delete && 'ends with its last binding',
].filter(Boolean).join(' · ')

export async function exchanges() {
  const [all, bindings] = await Promise.all([listExchanges({}), listBindings({})])
  const bySource = Map.groupBy(bindings, ({ source }) => source)
  const found = all.filter(({ name }) => name.includes(page.search))
  /** @param {Message} exchange */
  const row = exchange => ({ cells: [exchangeLink(exchange.name), typeOf(exchange),
    count(bySource.get(exchange.name)?.length ?? 0), settingsOf(exchange)] })
  const empty = page.search
    ? 'No exchange has such a name.'
    : 'None yet. An exchange gives a copy of each record to the queues whose bindings match.'
  return [
    h('h1', {}, 'Exchanges', h('small', {}, countFound(found.length, all.length)), h('span.grow'),
      mayChange('manage') && button('New exchange', create, 'go')),
    longTable([['Name'], ['Type'], ['Bindings', 'n'], ['Settings', 'w x']], found, row, empty),
    terminal('quipu exchange list'),
  ]
}

/** @param {string} name */
export async function exchange(name) {
  const [exchanges, outgoing, incoming] = await Promise.all([
    listExchanges({ prefix: name }),
    listBindings({ source: name }),
    listBindings({ destination: name }),
  ])
  const found = exchanges.find(exchange => exchange.name === name)
  if (!found) throw new Error(`The exchange ${name} does not exist, or you may not see it.`)
  const fromExchanges = incoming.filter(({ to_exchange }) => to_exchange)
  return [
    h('h1', {}, name,
      h('small', {}, [`${typeOf(found)} exchange`, settingsOf(found)].filter(Boolean).join(' · ')),
      h('span.grow'),
      h('span.row', {},
        mayChange('write', name) && !found.internal
          && button('Publish…', () => publish(name), 'go'),
        mayChange('read', name) && mayChange('write') && button('Bind…', () => bind(found)),
        mayChange('manage', name) && !BUILT_IN.test(name)
          && button('Delete…', () => remove(name), 'no'))),
    h('h2', {}, 'Bindings'),
    bindingTable(outgoing, 'None, so no queue gets the records of this exchange.'),
    fromExchanges.length > 0 && [h('h2', {}, 'Gets records from'), bindingTable(fromExchanges)],
    terminal('quipu exchange describe', [name]),
  ]
}

/**
 * Returns the part of a queue's screen with the bindings that lead to the queue.
 * @param {string} queue
 */
export async function bindingsOf(queue) {
  const bindings = (await listBindings({ destination: queue })).filter(it => !it.to_exchange)
  return bindings.length > 0 && [h('h2', {}, 'Bindings'), bindingTable(bindings)]
}

/** @type {(bindings: Message[], empty?: string) => unknown} */
function bindingTable(bindings, empty = undefined) {
  /** @param {Message} binding */
  const row = binding => {
    const { source, destination, to_exchange, key } = binding
    const headers = Object.entries(binding.arguments).map(([name, value]) => `${name}=${value}`)
    const queue = { name: destination, mode: 'GROUP_MODE_QUEUE', topics: [destination] }
    const mayUnbind = mayChange('manage', source)
      || (mayChange('read', source) && mayChange('write', destination))
    return { cells: [
      exchangeLink(source),
      [key, ...headers.sort()].filter(Boolean).join(', '),
      to_exchange ? ['exchange ', exchangeLink(destination)] : ['queue ', groupLink(queue)],
      mayUnbind && button('Unbind…', () => unbind(binding)),
    ] }
  }
  return longTable([['Exchange', 'b'], ['Key and headers', 'w m'], ['Leads to', 'b'], ['', 'b']],
    bindings, row, empty, 'The command line lists all: `quipu exchange describe`')
}

const create = () => ask({
  title: 'New exchange',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    { name: 'type', label: 'Type', options: TYPES },
  ],
  run: async ({ name = '', type }) => {
    await call('ExchangeService/CreateExchange', { exchange: { name, type } })
    location.hash = addressOf('exchange', name)
  },
})

const base64 = (text = '') =>
  btoa(Array.from(new TextEncoder().encode(text), byte => String.fromCharCode(byte)).join(''))

/** @param {string} exchange */
function publish(exchange) {
  // The keys of the attempts that may have succeeded. Publish cannot recognize a retry.
  const uncertain = new Set()
  ask({
    title: `Publish to ${exchange}`,
    action: 'Publish',
    fields: [
      { name: 'key', label: 'Routing key' },
      { name: 'value', label: 'Value', type: 'area' },
      headersField,
    ],
    run: async ({ key, value, headers = '' }, attempt) => {
      if (uncertain.has(attempt.key)) {
        throw new Error('Nothing was sent, because the queues may have this record already. '
          + 'If they lack it, publish it in a new dialog.')
      }
      const record = { key: base64(key), value: base64(value),
        headers: parseHeaders(headers).map(([name, value]) => ({ name, value: base64(value) })) }
      const { queue_counts: [queues] } =
        await call('ExchangeService/Publish', { exchange, records: [record] }).catch(error => {
          if (isUncertain(error)) uncertain.add(attempt.key)
          throw error
        })
      if (queues === 0) throw new Error('No binding matches, so the record was discarded.')
      announce(`Published to ${exchange}, and stored in ${some(queues, 'queue')}.`)
    },
  })
}

/** @param {Message} exchange */
const bind = exchange => ask({
  title: `New binding of ${exchange.name}`,
  action: 'Bind',
  fields: [
    { name: 'kind', label: 'Leads to',
      options: [['queue', 'a queue'], ['exchange', 'an exchange']] },
    { name: 'destination', label: 'Name', required: true },
    { name: 'key', label: 'Key', when: () => ['direct', 'topic'].includes(typeOf(exchange)) },
    { ...headersField, when: () => typeOf(exchange) === 'headers' },
  ],
  run: async ({ kind, destination, key, headers = '' }) => {
    await call('ExchangeService/Bind', { binding: {
      source: exchange.name, destination, to_exchange: kind === 'exchange', key,
      arguments: Object.fromEntries(parseHeaders(headers)),
    } })
    page.draw()
  },
})

/** @param {Message} binding */
const unbind = binding => askToChange({
  title: `Unbind ${binding.destination} from ${binding.source}?`,
  text: `${binding.destination} gets no further records through this binding.`,
  action: 'Unbind',
  changeOf: () => ({ unbind: { binding } }),
  done: page.draw,
})

/** @param {string} name */
const remove = name => askToChange({
  title: `Delete ${name}?`,
  text: 'The queues keep their records.',
  action: 'Delete',
  confirmation: name,
  changeOf: () => ({ delete_exchange: { name, force: true } }),
  done: () => { location.hash = 'exchanges' },
})
