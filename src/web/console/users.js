// The screen of users, with their permissions, quotas and usage.

import { may, mayChange } from './access.js'
import { call, callPages, hasCode } from './calls.js'
import { askToChange } from './change.js'
import { finding } from './cluster.js'
import { ask } from './dialog.js'
import { button, copyButton, h, table, terminal } from './elements.js'
import { namesIn } from './input.js'
import { rateOf, sumOf } from './metrics.js'
import { opens, page } from './page.js'
import { bandwidth, count, date } from './text.js'
import { randomHex, tokenOf } from './token.js'
import { verdict } from './verdict.js'

/** @import {Message} from './calls.js' */

const LABELS = {
  read: 'May read the topics',
  write: 'May write to the topics',
  manage: 'May create and change the topics',
  group: 'May use the groups',
}
const WITHOUT_NAMES = { monitor: 'May see everything, but no records', admin: 'May do everything' }
/** @type {[field: string, label: string, unit: number][]} People enter a limit in its unit. */
const LIMITS = [
  ['write_bytes_per_second', 'Written MB per second', 1e6],
  ['read_bytes_per_second', 'Read MB per second', 1e6],
  ['connections', 'Connections', 1],
  ['calls', 'Calls at a time', 1],
]
/** @type {typeof LIMITS} These have no column in the table. */
const SIZE_LIMITS = [
  ['stored_bytes', 'Stored GB', 1e9],
  ['partitions', 'Partitions in the cluster', 1],
  ['groups', 'Groups in the cluster', 1],
]
// The plan names the routes that the first choice removes.
const ROUTES = {
  name: 'routes',
  label: 'If bindings or dead-letter routes depend on it',
  options: [['ROUTE_ACTION_UNBIND', 'remove them'], ['ROUTE_ACTION_KEEP', 'keep them']],
}
const DAY_MS = 864e5

/** @param {string} permission */
const nameOf = permission => permission.replace('PERMISSION_', '').toLowerCase()
/** @param {Message} grant */
const textOf = ({ permission, name }) => `${nameOf(permission)} ${name}`.trim()
/** @type {(permission: string, names: string[]) => Message[]} */
const grantsOf = (permission, names) =>
  names.map(name => ({ permission: `PERMISSION_${permission.toUpperCase()}`, name }))
/** @type {() => Promise<Message[]>} */
const listUsers = async () => (await callPages('UserService/ListUsers')).users

/** @type {(user: string, token: string) => void} */
const showToken = (user, token) => ask({
  title: `The token of ${user}`,
  text: ['Nobody can read it again. ', h('br'), h('code', {}, token), ' ', copyButton(token)],
})

/** Creates a user, with an external identity or else with a token. */
const create = () => ask({
  title: 'New user',
  action: 'Create',
  fields: [
    { name: 'name', label: 'Name', required: true },
    ...Object.entries(LABELS).map(([name, label]) =>
      ({ name, label, placeholder: name === 'group' ? 'billing' : 'orders*' })),
    { name: 'identity', label: 'Identity, instead of a token',
      placeholder: 'oidc:alice@example.org' },
  ],
  // The key is random, and the same for a retry, which the cluster recognizes by its token.
  run: async ({ name = '', identity, ...values }, { key }) => {
    const grants = Object.keys(LABELS).flatMap(it => grantsOf(it, namesIn(values[it])))
    const login = identity ? null : await tokenOf(name, key)
    await call('UserService/CreateUser',
      { name, grants, ...login ? { tokens: [login.hashes] } : { identities: [identity?.trim()] } })
    page.draw()
    if (login) showToken(name, login.token)
  },
})

/**
 * Returns the days for which a token was issued, or the empty text if it never expires.
 * @param {Message} token
 */
const lifetimeOf = ({ created_ms, expires_ms } = {}) =>
  Number(expires_ms) ? Math.max(1, Math.round((expires_ms - created_ms) / DAY_MS)) : ''

/** @param {Message} user */
function rotate({ name, tokens }) {
  // All attempts add the same token.
  const digits = randomHex(16)
  askToChange({
    title: `New token for ${name}`,
    action: 'Create token',
    kind: 'go',
    fields: [
      { name: 'days', label: 'Days until it expires', type: 'number', min: 1, placeholder: 'never',
        value: lifetimeOf(tokens.at(-1)) },
      { name: 'former', label: 'The current tokens', when: () => tokens.length > 0, options: [
        ['keep', 'stay valid until you revoke them'],
        ['revoke', 'are revoked now, which disconnects their clients'],
      ] },
    ],
    changeOf: async ({ days, former }) => {
      const { id, hashes } = await tokenOf(name, digits)
      /** @type {Message[]} */
      const revoked = former === 'revoke'
        ? (await listUsers()).find(user => user.name === name)?.tokens ?? []
        : []
      return { alter_user: {
        name,
        add_tokens: [{ ...hashes, expires_ms: days ? Date.now() + Number(days) * DAY_MS : 0 }],
        revoke_tokens: revoked.map(token => token.id).filter(other => other !== id),
      } }
    },
    done: async () => {
      page.draw()
      showToken(name, (await tokenOf(name, digits)).token)
    },
  })
}

/** @type {(name: string, token: Message) => void} */
const revokeToken = (name, { id, created_ms }) => askToChange({
  title: `Revoke the token ${id} of ${name}?`,
  text: `It was created on ${date(created_ms)}.`,
  action: 'Revoke',
  changeOf: () => ({ alter_user: { name, revoke_tokens: [id] } }),
  done: page.draw,
})

/** @param {string} name */
const remove = name => askToChange({
  title: `Delete the user ${name}?`,
  text: 'Its clients are disconnected. Its topics and groups stay.',
  fields: [ROUTES],
  confirmation: name,
  action: 'Delete',
  changeOf: ({ routes }) => ({ delete_user: { name, routes } }),
  done: page.draw,
})

/** @param {Message} user */
const setQuota = ({ name, quota }) => ask({
  title: `Quota of ${name} on each node`,
  action: 'Save',
  fields: [...LIMITS, ...SIZE_LIMITS].map(([field, label, unit]) =>
    ({ name: field, label, type: 'number', min: 0, step: unit > 1 ? 'any' : 1,
      placeholder: 'no limit', value: quota?.[field] / unit || '' })),
  run: async values => {
    const quota = Object.fromEntries([...LIMITS, ...SIZE_LIMITS]
      .map(([field, , unit]) => [field, Math.round(Number(values[field]) * unit)]))
    await call('UserService/AlterUser', { name, quota })
    page.draw()
  },
})

/** @param {string} name */
const grant = name => ask({
  title: `New permission for ${name}`,
  action: 'Grant',
  fields: [
    { name: 'permission', label: 'Permission',
      options: Object.entries({ ...LABELS, ...WITHOUT_NAMES }) },
    { name: 'of', label: 'Names or patterns', placeholder: 'orders*', required: true,
      when: ({ permission = '' }) => permission in LABELS },
  ],
  run: async ({ permission = '', of }) => {
    const names = permission in LABELS ? namesIn(of) : ['']
    if (names.length === 0) throw new Error('Enter a name, or a pattern like orders*.')
    await call('UserService/AlterUser', { name, grant: grantsOf(permission, names) })
    page.draw()
  },
})

/** @type {(name: string, revoked: Message) => void} */
const revoke = (name, revoked) => askToChange({
  title: `Revoke ${textOf(revoked)} from ${name}?`,
  action: 'Revoke',
  fields: [ROUTES],
  changeOf: ({ routes }) => ({ alter_user: { name, revoke: [revoked], routes } }),
  done: page.draw,
})

/**
 * Returns the time at which the last of a user's tokens expires.
 * @param {Message[]} tokens
 */
function expiry(tokens) {
  if (tokens.length === 0) return ''
  const ms = Math.max(...tokens.map(({ expires_ms }) => Number(expires_ms) || Infinity))
  if (ms === Infinity) return h('span.dim', {}, 'never')
  if (ms < Date.now()) return h('span.bad', {}, 'expired')
  return h('span', { class: ms - Date.now() < 14 * DAY_MS && 'warn' }, date(ms))
}

/**
 * Returns the usage of all nodes together, with the limits, which apply to each node.
 * @param {Message} user
 */
function usage({ name, quota }) {
  const used = [
    rateOf('quipu_user_written_bytes_total', { user: name }),
    rateOf('quipu_user_read_bytes_total', { user: name }),
    sumOf('quipu_user_connections', { user: name }),
    sumOf('quipu_user_calls', { user: name }),
  ]
  return LIMITS.map(([field, , unit], n) => {
    const show = unit > 1 ? bandwidth : count, limit = Number(quota?.[field])
    return [show(used[n]), limit > 0 && h('div.dim', {}, `${show(limit)} per node`)]
  })
}

/** @param {Message} user */
const row = user => ({
  ...mayChange('admin') && opens(user.name === page.picked,
    () => { page.picked = user.name === page.picked ? null : user.name }),
  cells: [
    [h('b', {}, user.name),
      Boolean(rateOf('quipu_user_throttled_seconds_total', { user: user.name })) &&
        h('div.warn', {}, 'throttled')],
    user.grants.map((/** @type {Message} */ { permission, name }) =>
      h('span.tag', {}, h('i', {}, nameOf(permission)), name && ` ${name}`)),
    ...usage(user),
    [...user.tokens.map((/** @type {Message} */ { id }) => id), ...user.identities]
      .map(login => h('div', {}, login)),
    expiry(user.tokens),
  ],
})

/** @param {Message} user */
const actions = user => [
  h('h2', {}, `Permissions of ${user.name}`),
  h('div.row', {},
    user.grants.map((/** @type {Message} */ grant) =>
      button(`Revoke ${textOf(grant)}…`, () => revoke(user.name, grant), 'no')),
    button('Quota…', () => setQuota(user)), button('Grant…', () => grant(user.name), 'go')),
  h('h2', {}, `Logins of ${user.name}`),
  h('div.row', {},
    user.tokens.map((/** @type {Message} */ token) =>
      button(`Revoke token ${token.id}…`, () => revokeToken(user.name, token), 'no')),
    button('Rotate token…', () => rotate(user), 'go'), h('span.grow'),
    button('Delete user…', () => remove(user.name), 'no')),
]

const withoutUsers = () => [
  h('h1', {}, 'Users', h('small', {}, 'none')),
  h('p', {}, 'This cluster has no TLS, so it has no users, and everybody may do everything.'),
  terminal('quipu keygen --help'),
]

export async function users() {
  let users
  try {
    users = await listUsers()
  } catch (error) {
    if (hasCode(error, 'failed_precondition')) return withoutUsers()
    throw error
  }
  const refused = verdict().findings.filter(({ about }) => about[0]?.startsWith('client '))
  const picked = users.find(({ name }) => name === page.picked)
  return [
    h('h1', {}, 'Users',
      h('small', {}, may('monitor') ? count(users.length) : 'you may see only your own user'),
      h('span.grow'), mayChange('admin') && button('New user', create, 'go')),
    table([['User', 'b'], ['May', 'w'], ['Writes', 'n'], ['Reads', 'n x'], ['Connections', 'n x'],
      ['Calls', 'n x'], ['Logins', 'm x'], ['Tokens expire', 'x']], users.map(row),
    'None yet, apart from the built-in administrator.'),
    picked && mayChange('admin') && actions(picked),
    // These can appear at any time, and must not move the buttons.
    refused.length > 0 && [h('h2', {}, 'Refused in the last hour'), refused.map(finding)],
    terminal('quipu user list'),
  ]
}
