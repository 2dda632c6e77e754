// The screen of users, with their permissions, quotas and usage.

import { call, callPages } from './calls.js'
import { problems } from './cluster.js'
import { ask, button, copyButton, h, table, terminal, withCommands } from './elements.js'
import { rateOf, sumOf } from './metrics.js'
import { opens, page } from './page.js'
import { count, date, size } from './text.js'

const PERMISSIONS = ['read', 'write', 'manage', 'group', 'monitor', 'admin']
const LABELS = {
  read: 'May read the topics',
  write: 'May write to the topics',
  manage: 'May create and change the topics',
  group: 'May use the groups',
}
const WITHOUT_NAMES = { monitor: 'May see everything, but no records', admin: 'May do everything' }
// The fields of a quota, each with its label and the unit in which people enter it.
const LIMITS = [
  ['write_bytes_per_second', 'Written MB per second', 1e6],
  ['read_bytes_per_second', 'Read MB per second', 1e6],
  ['connections', 'Connections', 1],
  ['calls', 'Calls at a time', 1],
]
// The fields of a quota that have no column in the table.
const SIZE_LIMITS = [
  ['stored_bytes', 'Stored GB', 1e9],
  ['partitions', 'Partitions in the cluster', 1],
  ['groups', 'Groups in the cluster', 1],
]
const DAY_MS = 864e5

const nameOf = permission => permission.replace('PERMISSION_', '').toLowerCase()
const valueOf = name => `PERMISSION_${name.toUpperCase()}`

// Returns the permissions in the fields of a form. Each field has names and patterns.
const grantsIn = values => Object.keys(LABELS).flatMap(permission =>
  values[permission].split(/[\s,]+/).filter(Boolean)
    .map(name => ({ permission: valueOf(permission), name })))

const base64 = (...parts) =>
  btoa(String.fromCharCode(...parts.flatMap(part => [...new Uint8Array(part)])))
const utf8 = text => new TextEncoder().encode(text)

// Returns the keys of SCRAM for a token, as `NewToken` in user.proto describes them.
async function scramKeys(user, token, hash, bits) {
  const { subtle } = crypto
  const password = await subtle.importKey('raw', utf8(token), 'PBKDF2', false, ['deriveBits'])
  const salted = await subtle.deriveBits(
    { name: 'PBKDF2', hash, salt: utf8(`quipu_${user}`), iterations: 4096 }, password, bits)
  const key = await subtle.importKey('raw', salted, { name: 'HMAC', hash }, false, ['sign'])
  const sign = text => subtle.sign('HMAC', key, utf8(text))
  return base64(await subtle.digest(hash, await sign('Client Key')), await sign('Server Key'))
}

// Returns a new token, and its hashes, which are all that the cluster receives.
async function newToken(user) {
  const digits = [...crypto.getRandomValues(new Uint8Array(16))]
    .map(byte => byte.toString(16).padStart(2, '0')).join('')
  const token = `quipu_${user}_${digits}`
  const hashes = {
    sha256: base64(await crypto.subtle.digest('SHA-256', utf8(token))),
    scram_sha256: await scramKeys(user, token, 'SHA-256', 256),
    scram_sha512: await scramKeys(user, token, 'SHA-512', 512),
  }
  return { token, hashes }
}

const showToken = (user, token) => ask({
  title: `The token of ${user}`,
  action: 'Done',
  preview: async () =>
    [['Nobody can read it again. ', h('br'), h('code', {}, token), ' ', copyButton(token)]],
  run: async () => {},
})

// Creates a user, with an external identity or else with a token.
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
  run: async ({ name, identity, ...values }) => {
    const user = { name, grants: grantsIn(values) }
    if (identity) {
      return call('UserService/CreateUser', { ...user, identities: [identity.trim()] })
        .then(page.draw)
    }
    const { token, hashes } = await newToken(name)
    await call('UserService/CreateUser', { ...user, tokens: [hashes] })
    page.draw()
    showToken(name, token)
  },
})

// Returns the days for which a token was issued, or the empty text if it never expires.
const lifetimeOf = ({ created_ms, expires_ms } = {}) =>
  Number(expires_ms) ? Math.max(1, Math.round((expires_ms - created_ms) / DAY_MS)) : ''

const rotate = ({ name, tokens }) => ask({
  title: `New token for ${name}`,
  action: 'Create token',
  fields: [
    { name: 'days', label: 'Days until it expires', type: 'number', min: 1, placeholder: 'never',
      value: lifetimeOf(tokens.at(-1)) },
    { name: 'former', label: 'The current tokens', when: () => tokens.length > 0, options: [
      ['keep', 'stay valid until you revoke them'],
      ['revoke', 'are revoked now, which disconnects their clients'],
    ] },
  ],
  run: async ({ days, former }) => {
    const { token, hashes } = await newToken(name)
    await call('UserService/AlterUser', {
      name,
      add_tokens: [{ ...hashes, expires_ms: days ? Date.now() + days * DAY_MS : 0 }],
      revoke_tokens: former === 'revoke' ? tokens.map(({ id }) => id) : [],
    })
    page.draw()
    showToken(name, token)
  },
})

const revokeToken = (name, { id, created_ms }) => ask({
  title: `Revoke the token ${id} of ${name}?`,
  text: `It was created on ${date(created_ms)}. Clients that still use it are disconnected.`,
  action: 'Revoke',
  kind: 'no',
  run: async () => {
    await call('UserService/AlterUser', { name, revoke_tokens: [id] })
    page.draw()
  },
})

const remove = name => ask({
  title: `Delete the user ${name}?`,
  text: 'Its tokens and permissions are deleted permanently, and its clients are disconnected. '
    + 'Its topics and groups stay.',
  fields: [{ name: 'routes', label: 'If bindings or dead-letter routes depend on it', options: [
    ['ROUTE_ACTION_UNSPECIFIED', 'list them, and do not delete the user'],
    ['ROUTE_ACTION_UNBIND', 'remove them'],
    ['ROUTE_ACTION_KEEP', 'keep them'],
  ] }],
  confirmation: name,
  action: 'Delete',
  kind: 'no',
  run: async ({ routes }) => {
    await call('UserService/DeleteUser', { name, routes })
    page.draw()
  },
})

const setQuota = ({ name, quota }) => ask({
  title: `Quota of ${name} on each node`,
  action: 'Save',
  fields: [...LIMITS, ...SIZE_LIMITS].map(([field, label, unit]) =>
    ({ name: field, label, type: 'number', min: 0, step: 'any', placeholder: 'no limit',
      value: quota?.[field] / unit || '' })),
  run: async values => {
    const quota = Object.fromEntries([...LIMITS, ...SIZE_LIMITS]
      .map(([field, , unit]) => [field, Math.round(values[field] * unit)]))
    await call('UserService/AlterUser', { name, quota })
    page.draw()
  },
})

// Gives a user another permission.
const grant = name => ask({
  title: `New permission for ${name}`,
  action: 'Grant',
  fields: [
    { name: 'permission', label: 'Permission', options: PERMISSIONS.map(permission =>
      [permission, LABELS[permission] ?? WITHOUT_NAMES[permission]]) },
    { name: 'of', label: 'Names or patterns', placeholder: 'orders*' },
  ],
  run: async ({ permission, of }) => {
    const names = permission in WITHOUT_NAMES ? [''] : of.split(/[\s,]+/).filter(Boolean)
    await call('UserService/AlterUser',
      { name, grant: names.map(name => ({ permission: valueOf(permission), name })) })
    page.draw()
  },
})

const revoke = (name, revoked) => ask({
  title: `Revoke ${nameOf(revoked.permission)} ${revoked.name} from ${name}?`,
  action: 'Revoke',
  kind: 'no',
  preview: async () => ['Open streams of this user end at once, on all nodes.'],
  run: async () => {
    await call('UserService/AlterUser', { name, revoke: [revoked] })
    page.draw()
  },
})

// Returns the screen of a cluster in which everybody may do everything.
const withoutUsers = () => [
  h('h1', {}, 'Users', h('small', {}, 'none')),
  h('p', {}, 'This cluster has no TLS, so it has no users, and everybody may do everything.'),
  terminal('quipu keygen --help'),
]

export async function users() {
  let users
  try {
    users = (await callPages('UserService/ListUsers')).users
  } catch (error) {
    if (error.code === 'failed_precondition') return withoutUsers()
    throw error
  }
  const refused = problems().findings.filter(({ about }) => about[0].startsWith('client '))
  const picked = users.find(({ name }) => name === page.picked)
  const expires = ({ expires_ms }) => Number(expires_ms)
    ? h('span', { class: expires_ms - Date.now() < 14 * DAY_MS && 'warn' }, date(expires_ms))
    : h('span.dim', {}, 'never')
  const tag = grant =>
    h('span.tag', {}, h('i', {}, nameOf(grant.permission)), grant.name && ` ${grant.name}`)
  // The usage is that of all nodes together, and a limit applies to each node.
  const usage = ({ name, quota }) => {
    const user = { user: name }, perSecond = bytes => `${size(bytes)}/s`
    const used = [
      rateOf('quipu_user_written_bytes_total', user),
      rateOf('quipu_user_read_bytes_total', user),
      sumOf('quipu_user_connections', user),
      sumOf('quipu_user_calls', user),
    ]
    return LIMITS.map(([field, , unit], n) => {
      const show = unit > 1 ? perSecond : count, limit = Number(quota?.[field])
      return [show(used[n]), limit > 0 && h('div.dim', {}, `${show(limit)} per node`)]
    })
  }
  const row = user => ({
    ...opens(user === picked, () => { page.picked = user === picked ? null : user.name }),
    cells: [
      [h('b', {}, user.name),
        rateOf('quipu_user_throttled_seconds_total', { user: user.name }) > 0 &&
          h('div.warn', {}, 'throttled')],
      user.grants.map(tag), ...usage(user),
      [...user.tokens.map(({ id }) => id), ...user.identities].join(' '),
      user.tokens.slice(-1).map(expires),
    ],
  })
  return [
    h('h1', {}, 'Users', h('small', {}, count(users.length)), h('span.grow'),
      button('New user', create, 'go')),
    refused.length > 0 && [h('h2', {}, 'Refused in the last hour'),
      refused.map(({ about, what, remedy }) =>
        h('div.note', {}, h('b', {}, about[0]), ' ', withCommands(what),
          h('div.dim', {}, withCommands(remedy))))],
    table([['User'], ['May', 'w'], ['Writes', 'n'], ['Reads', 'n x'], ['Connections', 'n x'],
      ['Calls', 'n x'], ['Logins', 'm x'], ['Expires', 'x']], users.map(row)),
    picked && [h('h2', {}, `Permissions of ${picked.name}`), h('div.row', {},
      picked.grants.map(grant =>
        button(`Revoke ${nameOf(grant.permission)} ${grant.name}…`,
          () => revoke(picked.name, grant), 'no')),
      button('Quota…', () => setQuota(picked)), button('Grant…', () => grant(picked.name), 'go'))],
    picked && [h('h2', {}, `Logins of ${picked.name}`), h('div.row', {},
      picked.tokens.map(token =>
        button(`Revoke token ${token.id}…`, () => revokeToken(picked.name, token), 'no')),
      button('Rotate token…', () => rotate(picked), 'go'), h('span.grow'),
      button('Delete user…', () => remove(picked.name), 'no'))],
    terminal("quipu user create shop --write 'orders*' > shop.token"),
  ]
}
