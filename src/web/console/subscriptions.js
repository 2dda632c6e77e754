// The part of a group's screen that shows which records the group gets, and where they go.

import { may, mayChange } from './access.js'
import { call, callPages } from './calls.js'
import { askToChange, saveChange } from './change.js'
import { ask } from './dialog.js'
import { button, h, table } from './elements.js'
import { page } from './page.js'
import { duration, some } from './text.js'

export function subscriptions(group, isQueue) {
  const isChangeable = mayChange('group', group.name)
  const row = topic => {
    const { filter = '', ending, config = {} } =
      group.subscriptions.find(found => found.topic === topic) ?? {}
    const actions = isChangeable && [
      may('read', topic) && button('Filter…', () => changeFilter(group.name, topic, filter)),
      isQueue && group.topics.length > 1
        && [' ', button('Unsubscribe…', () => remove(group.name, topic))]]
    return { cells: [[topic, config['sns.TopicArn'] && h('span.dim', {}, ' (SNS)')],
      filter || h('i.dim', {}, 'all records'),
      ending ? h('span.dim', {}, 'ends after its earlier records') : actions] }
  }
  return [
    h('h2', {}, 'Subscriptions'),
    table([['Topic', 'b'], ['Filter', 'w m'], ['', 'b']], group.topics.map(row)),
    isQueue && h('div.row', {}, h('span.grow.dim', {}, settingsOf(group)),
      isChangeable && may('read') && button('Subscribe…', () => add(group.name)),
      isChangeable && button('Settings…', () => changeSettings(group)),
      mayChange('admin') && button('Webhook…', () => changeWebhook(group))),
  ]
}

const settingsOf = ({
  max_attempts, ttl_ms, breaker_failures, webhook, max_length, dead_letter_route: route, members,
  processing_timeout_ms: timeout,
}) => [
  max_attempts > 0 ? some(max_attempts, 'attempt') : 'any number of attempts',
  max_length && `at most ${some(Number(max_length.records), 'waiting record')}`,
  route && `dead letters go to ${route.exchange || route.routing_key || 'the queue of their key'}`,
  members.length > 0 && some(members.length, 'AMQP consumer'),
  timeout !== undefined &&
    `processing timeout of AMQP consumers: ${timeout > 0 ? duration(Number(timeout)) : 'off'}`,
  ttl_ms > 0 && `records expire after ${duration(Number(ttl_ms))}`,
  breaker_failures > 0 && `circuit breaker after ${some(breaker_failures, 'failed record')}`,
  webhook && `webhook at ${webhook.host || 'a URL that this cluster lacks'}`,
].filter(Boolean).join(' · ')

const change = (method, request) => call(`GroupService/${method}`, request).then(page.draw)
const save = (group, change) => saveChange(change,
  { title: `This change of ${group} drops records`, action: 'Save and drop', done: page.draw })
const filterField = value => ({
  name: 'filter', label: 'Filter', value, placeholder: "region = 'eu' AND value.total >= 100",
})

const changeFilter = (group, topic, filter) => ask({
  title: `Which records of ${topic} does ${group} get?`,
  action: 'Save',
  fields: [filterField(filter)],
  run: ({ filter }) => save(group, { subscribe: { group, topic, filter } }),
})

const add = group => ask({
  title: `Subscribe ${group} to a topic`,
  action: 'Subscribe',
  fields: [
    { name: 'topic', label: 'Topic', required: true },
    { ...filterField(''),
      hint: 'If the queue reads the topic already, an empty field keeps its filter.' },
    { name: 'boundary', label: 'Begin', options: [
      ['LOG_BOUNDARY_LATEST', 'with new records'],
      ['LOG_BOUNDARY_EARLIEST', 'at the first record'],
    ] },
  ],
  run: async ({ topic, filter, boundary }) => {
    const { subscriptions } = (await callPages('GroupService/DescribeGroup', { group })).group
    const kept = filter.trim() || subscriptions.find(known => known.topic === topic)?.filter
    await save(group, { subscribe: { group, topic, filter: kept, start: { boundary } } })
  },
})

const remove = (group, topic) => askToChange({
  title: `Unsubscribe ${group} from ${topic}?`,
  text: 'The queue still delivers the records that are stored now, but no later records.',
  action: 'Unsubscribe',
  changeOf: () => ({ unsubscribe: { group, topic } }),
  done: page.draw,
})

const changeSettings = ({ name, max_attempts, ttl_ms, breaker_failures }) => ask({
  title: `Settings of ${name}`,
  action: 'Save',
  fields: [
    { name: 'attempts', label: 'Attempts before a record is a dead letter',
      type: 'number', min: 1, value: `${max_attempts || ''}` },
    { name: 'ttl', label: 'Seconds until a record expires (0 for never)',
      type: 'number', min: 0, step: 'any', value: `${ttl_ms / 1000}` },
    { name: 'breaker', label: 'Failed records that open the circuit breaker (0 for never)',
      type: 'number', min: 0, value: `${breaker_failures}` },
  ],
  run: ({ attempts, ttl, breaker }) => save(name, { alter_group:
    { group: name, max_attempts: Number(attempts) || undefined, ttl_ms: Math.round(ttl * 1000),
      breaker_failures: Number(breaker) } }),
})

// The cluster never returns the URL or the secret, so empty fields keep them.
function changeWebhook({ name, webhook }) {
  const newSecret =
    `whsec_${btoa(String.fromCharCode(...crypto.getRandomValues(new Uint8Array(33))))}`
  const hasUrl = Boolean(webhook?.host), placeholder = hasUrl ? 'unchanged' : ''
  ask({
    title: `Webhook of ${name}`,
    action: 'Save',
    fields: [
      ...webhook
        ? [{ name: 'removes', label: 'Action',
          options: [['', 'change the webhook'], ['yes', 'remove the webhook']] }]
        : [],
      { name: 'url', label: 'URL', type: 'url', placeholder },
      { name: 'secret',
        label: hasUrl ? 'New secret' : 'Secret (copy it now: it is not shown again)',
        value: hasUrl ? '' : newSecret, placeholder },
      { name: 'concurrency', label: 'Requests at a time', type: 'number', min: 1,
        value: webhook?.concurrency ?? 8 },
      { name: 'timeout', label: 'Timeout in seconds', type: 'number', step: 'any',
        value: (webhook?.timeout_ms ?? 15_000) / 1000 },
    ],
    run: ({ removes, url, secret, concurrency, timeout }) => change('AlterGroup', {
      group: name,
      webhook: removes ? { url: '' } : {
        url: url || undefined, secrets: secret ? [secret] : [],
        concurrency: Number(concurrency), timeout_ms: Math.round(timeout * 1000),
      },
    }),
  })
}
