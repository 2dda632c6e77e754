// The screen of users and their permissions.

import { call, callPages } from './calls.js'
import { problems, withCommands } from './cluster.js'
import { ask, button, copyButton, h, table, terminal } from './elements.js'
import { opens, page } from './page.js'
import { count, date } from './text.js'

const PERMISSIONS = ['read', 'write', 'manage', 'group', 'admin']
const LABELS = { read: 'May read the topics', write: 'May write to the topics', manage: 'May create and change the topics',
  group: 'May use the groups' }
const DAY_MS = 864e5

const nameOf = permission => permission.replace('PERMISSION_', '').toLowerCase()
const valueOf = name => `PERMISSION_${name.toUpperCase()}`

// Returns the permissions in the fields of a form. Each field has names and patterns.
const grantsIn = values => Object.keys(LABELS).flatMap(permission =>
  values[permission].split(/[\s,]+/).filter(Boolean).map(name => ({ permission: valueOf(permission), name })))

// Creates a user with a token. The cluster gets only the hash of it.
const create = () => ask({
  title: 'New user',
  action: 'Create',
  fields: [{ name: 'name', label: 'Name', required: true }, ...Object.entries(LABELS).map(([name, label]) =>
    ({ name, label, placeholder: name === 'group' ? 'billing' : 'orders*' }))],
  run: async values => {
    const hex = bytes => [...new Uint8Array(bytes)].map(byte => byte.toString(16).padStart(2, '0')).join('')
    const token = `quipu_${values.name}_${hex(crypto.getRandomValues(new Uint8Array(16)))}`
    const hash = new Uint8Array(await crypto.subtle.digest('SHA-256', new TextEncoder().encode(token)))
    const tokens = [{ sha256: btoa(String.fromCharCode(...hash)) }]
    await call('UserService/CreateUser', { name: values.name, grants: grantsIn(values), tokens })
    page.draw()
    ask({
      title: `The token of ${values.name}`,
      action: 'Done',
      preview: async () => [['Nobody can read it again. ', h('br'), h('code', {}, token), ' ', copyButton(token)]],
      run: async () => {},
    })
  },
})

// Gives a user another permission.
const grant = name => ask({
  title: `New permission for ${name}`,
  action: 'Grant',
  fields: [
    { name: 'permission', label: 'Permission', options: PERMISSIONS.map(permission => [permission, LABELS[permission] ?? 'May do everything']) },
    { name: 'of', label: 'Names or patterns', placeholder: 'orders*' },
  ],
  run: async ({ permission, of }) => {
    const names = permission === 'admin' ? [''] : of.split(/[\s,]+/).filter(Boolean)
    await call('UserService/AlterUser', { name, grant: names.map(name => ({ permission: valueOf(permission), name })) })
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
    ? h('span', { class: expires_ms - Date.now() < 14 * DAY_MS && 'warn' }, date(expires_ms)) : h('span.dim', {}, 'never')
  const tag = grant => h('span.tag', {}, h('i', {}, nameOf(grant.permission)), grant.name && ` ${grant.name}`)
  const row = user => ({
    ...opens(user === picked, () => { page.picked = user === picked ? null : user.name }),
    cells: [
      h('b', {}, user.name), user.grants.map(tag), user.tokens.map(({ id }) => id).join(' '),
      user.tokens.slice(0, 1).map(({ created_ms }) => date(created_ms)), user.tokens.slice(-1).map(expires),
    ],
  })
  return [
    h('h1', {}, 'Users', h('small', {}, count(users.length)), h('span.grow'), button('New user', create, 'go')),
    refused.length > 0 && [h('h2', {}, 'Refused in the last hour'), refused.map(({ about, what, remedy }) =>
      h('div.note', {}, h('b', {}, about[0]), ' ', withCommands(what), h('div.dim', {}, withCommands(remedy))))],
    table([['User'], ['May', 'w'], ['Tokens', 'm x'], ['Created', 'x'], ['Expires', 'x']], users.map(row)),
    picked && [h('h2', {}, `Permissions of ${picked.name}`), h('div.row', {},
      picked.grants.map(grant => button(`Revoke ${nameOf(grant.permission)} ${grant.name}…`, () => revoke(picked.name, grant), 'no')),
      button('Grant…', () => grant(picked.name), 'go'))],
    terminal("quipu user create shop --write 'orders*' > shop.token"),
  ]
}
