// The screen of the standby: the roles of both clusters, and the two ways to take over.

import { may } from './access.js'
import { call, callPages, hasCode, messageOf } from './calls.js'
import { announce, ask } from './dialog.js'
import { button, h, link, table, terminal, withCommands } from './elements.js'
import { page } from './page.js'
import { capitalized, count, duration, some, someOf, time } from './text.js'

/** @import {Message} from './calls.js' */

/** @type {Record<string, string>} */
const ROLES = {
  CLUSTER_ROLE_PRIMARY: 'primary',
  CLUSTER_ROLE_SEALED: 'primary, switching over',
  CLUSTER_ROLE_STANDBY: 'standby',
}
const SLOW = { timeoutMs: 30_000 }

// True while this page waits for a switchover, which the cluster may not have begun yet.
let isSwitching = false

/** @param {Message} [cluster] */
const isStandby = cluster => cluster?.role === 'CLUSTER_ROLE_STANDBY'

/** @param {Message} pair */
function stateOf({ state, obstacles }) {
  if (state === 'STANDBY_STATE_STOPPED') return h('span.bad', {}, 'stopped')
  return obstacles.length > 0 ? h('span.warn', {}, 'not ready') : h('span.ok', {}, 'ready')
}

export async function standby() {
  const pair = await call('StandbyService/DescribeStandby')
  const { cluster, peer, obstacles, lag_ms, silent_ms } = pair
  const title = h('h1', {}, 'Standby', h('small', {}, 'a second cluster that can take over'))
  if (pair.state === 'STANDBY_STATE_UNSPECIFIED') return [title,
    h('p', {}, 'None. A standby follows all topics, groups, queues and users of this cluster.'),
    terminal('quipu standby --help')]
  const isSilent = silent_ms !== undefined
  const isInProgress = isSwitching || (isStandby(cluster) && Boolean(cluster.switchover_token))
  /** @type {(side: Message, name: string, role: unknown) => {cells: unknown[]}} */
  const row = (side, name, role) => ({ cells: [h('b', {}, name), role,
    isStandby(side) && stateOf(pair),
    isStandby(side) && (lag_ms === undefined ? 'unknown' : duration(lag_ms))] })
  const silence = isSilent && h('span.bad', {}, `silent for ${duration(silent_ms)}`)
  return [title,
    table([['Cluster', 'b'], ['Role', 'b'], ['State'], ['Lag', 'n']], [
      row(cluster, `${cluster.name} (this one)`, ROLES[cluster.role]),
      row(peer, peer?.name ?? 'the other cluster', silence || (ROLES[peer?.role] ?? 'unknown')),
    ]),
    isInProgress && h('div.note', {},
      'A switchover is in progress. It continues without this page, until it ends or is given up.'),
    obstacles.map((/** @type {Message} */ { what, remedy }) => h('div.note.bad', {},
      withCommands(what), h('div.dim', {}, withCommands(remedy)))),
    may('admin') && h('div.row', {},
      isStandby(cluster) && !isSilent && !isInProgress
        && button('Switch over…', () => switchOver(pair), 'go'),
      !pair.is_serving && button('Fail over…', () => failOver(cluster.name)),
      pair.is_serving && isSilent && button('Fence…', () => fence(cluster.name))),
    pair.is_serving && isStandby(peer) &&
      h('p.dim', {}, `To let ${peer.name} take over, open the console of that cluster.`),
    cluster.diverged_topics > 0 && await diverged(),
    peer?.diverged_topics > 0 &&
      h('div.note', {}, `${peer.name} has records that the primary lacks: see its console.`),
    terminal('quipu standby status')]
}

async function diverged() {
  /** @type {Message[]} */
  const topics = (await callPages('StandbyService/ListDiverged')).topics
  const unsent = topics.filter(({ partitions }) => partitions.length > 0)
  const rows = unsent.map(({ name, former_name, records, processed_records, caution }) => ({
    cells: [link(former_name, 'topic', name), count(records), count(processed_records), caution] }))
  return unsent.length > 0 && [
    h('h2', {}, 'Records that the primary lacks'),
    table([['Topic', 'b'], ['Records', 'n'], ['Processed here', 'n'], ['Caution', 'w']], rows),
    terminal('quipu standby diverged resend')]
}

/** @param {Message} pair */
const switchOver = ({ cluster, peer }) => ask({
  title: `Make ${cluster.name} the primary?`,
  text: `${peer.name} pauses until its last records are here, and then becomes the standby. ` +
    'Nothing is lost. Once it has begun, a switchover cannot be canceled.',
  action: 'Switch over',
  run: async () => {
    isSwitching = true
    page.draw()
    try {
      await call('StandbyService/Switchover', {}, SLOW)
      announce(`${cluster.name} is the primary.`)
    } finally {
      isSwitching = false
      page.draw()
    }
  },
})

/** Checks a failover. `lack` says what the standby is still copying, which a failover abandons. */
async function checkFailover() {
  /** @param {boolean} is_partial */
  const check = is_partial =>
    call('StandbyService/Failover', { validate_only: true, is_partial }, SLOW)
  try {
    return { checked: await check(false), lack: '' }
  } catch (error) {
    if (!hasCode(error, 'failed_precondition')) throw error
    // The rest of the message is advice for the command line.
    return { checked: await check(true), lack: messageOf(error).replace(/; add .*/, '') }
  }
}

/**
 * Returns a sentence for each thing that a failover loses.
 * @param {Message} checked
 * @returns {string[]}
 */
export function lossesOf({ before, copied_until_ms, aborted_partitions, ...checked }) {
  const peer = before.peer?.name ?? 'the other cluster'
  let missing = 'It is unknown how many records and other changes are missing.'
  if (!isStandby(before.cluster)) {
    missing = `If ${peer} has taken over in the meantime, all its changes are missing.`
  } else if (copied_until_ms !== undefined) {
    missing = `Records and other changes since ${time(copied_until_ms)} may be missing.`
  }
  const repeated = checked.repeated_work.map((/** @type {Message} */ { records, topic, group }) =>
    `${some(records, 'record')} of ${topic} in ${group}`)
  return [
    missing,
    aborted_partitions.length > 0 && `Open transactions are aborted in `
      + `${someOf(aborted_partitions)}, although ${peer} may have committed them.`,
    ...checked.differences.map((/** @type {Message} */ { what }) =>
      `Applications may fail here, because ${what}.`),
    repeated.length > 0 && 'The results of some transactions were not copied, so their work is '
      + `repeated: ${someOf(repeated)}.`,
  ].filter(Boolean)
}

/** @param {Message} pair */
function contactOf({ cluster, peer, silent_ms, obstacles }) {
  const name = peer?.name ?? 'The other cluster'
  if (silent_ms !== undefined) return `${name} has been silent for ${duration(silent_ms)}.`
  if (obstacles.length === 0) return `${name} answers. Switch over instead, which loses nothing.`
  return peer?.pair_id && peer.pair_id !== cluster.pair_id
    ? `${name} is a separate cluster, and keeps serving applications. Stop it.`
    : `${name} answers, and will become the standby.`
}

/** @param {string} name */
const failOver = name => ask({
  title: `Make ${name} the primary without the other cluster?`,
  action: 'Fail over',
  kind: 'no',
  confirmation: name,
  preview: async () => {
    const { checked, lack } = await checkFailover()
    // A second failover would disconnect the applications again.
    if (checked.before.is_serving) throw new Error(`${name} is the primary already.`)
    return [[
      h('p', {}, h('b', {}, contactOf(checked.before))),
      lack && h('p.bad', {}, `${capitalized(lack)}. The rest will be missing.`),
      lossesOf(checked).map(text => h('p', {}, text)),
    ], lack ? 'Fail over without the rest' : 'Fail over', { is_partial: Boolean(lack) }]
  },
  run: async (_, { shown }) => {
    await call('StandbyService/Failover', shown, SLOW)
    page.draw()
  },
})

/** @param {string} name */
const fence = name => ask({
  title: `Stop ${name} from serving applications?`,
  action: 'Fence',
  kind: 'no',
  confirmation: name,
  preview: async () => {
    await call('StandbyService/FencePrimary', { validate_only: true }, SLOW)
    return ['It becomes a standby, so that its clients move to the other cluster once that has ' +
      'taken over. A failover here undoes this.']
  },
  run: async () => {
    await call('StandbyService/FencePrimary', {}, SLOW)
    page.draw()
  },
})
