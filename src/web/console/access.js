// What the user may do. Screens ask before they show a button or make a call, because the nodes
// report each refused call to the operators.
//
// These are the main rules of `src/api/access`. The node still decides, and can refuse more: a
// grant that a Kafka tool has made for one operation, or a name in another virtual host.

import { call, callPages, hasCode } from './calls.js'
import { page } from './page.js'

/**
 * @import {Message} from './calls.js'
 * @typedef {'read' | 'write' | 'manage' | 'create' | 'group' | 'describe' | 'monitor' | 'admin'}
 *   Permission
 * @typedef {{permission: string, name: string}} Grant
 */

const EVERYTHING = [{ permission: 'PERMISSION_ADMIN', name: '' }]
/** @type {Permission[]} */
const USES = ['read', 'write', 'create']

export const user = {
  /** @type {string | undefined} Empty in a cluster without users. */
  name: undefined,
  /** @type {Grant[] | undefined} */
  grants: undefined,
}

/**
 * Returns true if a name fits a pattern in which `*` stands for any text.
 * @type {(pattern: string, name: string) => boolean}
 */
export function matches(pattern, name) {
  const [first = '', ...parts] = pattern.split('*')
  const last = parts.pop()
  if (last === undefined) return pattern === name
  let at = first.length
  for (const part of parts) {
    const found = name.indexOf(part, at)
    if (found < 0) return false
    at = found + part.length
  }
  return name.startsWith(first) && name.endsWith(last) && at <= name.length - last.length
}

/**
 * Returns true if the user has a permission for a topic, exchange or group. Without a name, returns
 * true if there is any for which the user has it.
 * @type {(permission: Permission, name?: string) => boolean}
 */
export function may(permission, name = '') {
  // Only a grant that spells out the prefix covers the group of a link.
  const isLink = permission === 'group' && name.startsWith('link.')
  return (user.grants ?? EVERYTHING).some(grant => {
    if (grant.permission === 'PERMISSION_ADMIN') return true
    const isGranted = grant.permission === `PERMISSION_${permission.toUpperCase()}`
      || (grant.permission === 'PERMISSION_MANAGE' && permission === 'create')
    if (!isGranted || (isLink && !grant.name.startsWith('link.'))) return false
    return name === '' || matches(grant.name, name)
  })
}

/**
 * Like `may`, for a change of topics, groups, exchanges or users, which a standby refuses.
 * @type {typeof may}
 */
export const mayChange = (permission, name) => !page.cluster?.is_standby && may(permission, name)

/**
 * Returns true if the user may read the records of a group or queue. The topics for the priorities
 * of a queue count as the queue.
 * @param {Message} group
 */
export const mayReadThrough = ({ name, topics, own_topics = [] }) => may('group', name)
  && topics.every((/** @type {string} */ topic) =>
    may('read', own_topics.includes(topic) ? name : topic))

/**
 * Returns true if the user may open the screen of a group. Lists also contain the groups that read
 * the user's topics.
 * @param {Message} group
 */
export const maySee = ({ name, topics }) => may('monitor') || may('group', name)
  || may('describe', name)
  // Those who use the topic of a queue see the queue.
  || (topics.includes(name) && USES.some(permission => may(permission, name)))

/** Asks the cluster who the user is, and what the user may do. */
export async function identify() {
  // ListDefinitions names the user of any login, but needs a majority of the nodes.
  user.name ??= localStorage.token?.match(/^quipu_(.+)_[0-9a-f]{32}$/)?.[1]
    ?? (await call('ChangeService/ListDefinitions')).user
  // The built-in administrator is in no list.
  user.grants = ['', 'admin'].includes(user.name ?? '') ? EVERYTHING : await grantsOf(user.name)
}

/** @param {string | undefined} name */
async function grantsOf(name) {
  try {
    const { users } = await callPages('UserService/ListUsers')
    return users.find((/** @type {Message} */ listed) => listed.name === name)?.grants ?? []
  } catch (error) {
    // The cluster has no users, and ignores the token.
    if (hasCode(error, 'failed_precondition')) return EVERYTHING
    throw error
  }
}
