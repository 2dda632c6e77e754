// The screen of the standby: the roles of both clusters, and the two ways to take over.

import { call, callPages } from './calls.js'
import { ask, button, h, link, table, terminal, withCommands } from './elements.js'
import { page } from './page.js'
import { count, duration, some, time } from './text.js'

const ROLES = {
  CLUSTER_ROLE_PRIMARY: 'primary',
  CLUSTER_ROLE_SEALED: 'primary, switching over',
  CLUSTER_ROLE_STANDBY: 'standby',
}

const isStandby = cluster => cluster?.role === 'CLUSTER_ROLE_STANDBY'
const isKnown = value => value !== undefined && value !== null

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
  const isSilent = isKnown(silent_ms)
  const row = (side, name, role) => ({ cells: [h('b', {}, name), role,
    isStandby(side) && stateOf(pair),
    isStandby(side) && (isKnown(lag_ms) ? duration(lag_ms) : 'unknown')] })
  const silence = isSilent && h('span.bad', {}, `silent for ${duration(silent_ms)}`)
  return [title,
    table([['Cluster'], ['Role'], ['State'], ['Lag', 'n']], [
      row(cluster, `${cluster.name} (this one)`, ROLES[cluster.role]),
      row(peer, peer?.name ?? 'the other cluster', silence || ROLES[peer.role]),
    ]),
    isStandby(cluster) && Boolean(cluster.switchover_token) && h('div.note', {},
      'A switchover is in progress. It continues without this page, until it ends or is given up.'),
    obstacles.map(({ what, remedy }) => h('div.note.bad', {}, withCommands(`${what}: ${remedy}`))),
    h('div.row', {},
      isStandby(cluster) && !isSilent && button('Switch over…', () => switchOver(pair), 'go'),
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
  const { topics } = await callPages('StandbyService/ListDiverged')
  const unsent = topics.filter(({ partitions }) => partitions.length > 0)
  const row = ({ name, former_name, records, processed_records, caution }) => ({
    cells: [link(former_name, 'topic', name), count(records), count(processed_records), caution] })
  return unsent.length > 0 && [
    h('h2', {}, 'Records that the primary lacks'),
    table([['Topic'], ['Records', 'n'], ['Processed here', 'n'], ['Caution']], unsent.map(row)),
    terminal('quipu standby diverged resend')]
}

const switchOver = ({ cluster, peer }) => ask({
  title: `Make ${cluster.name} the primary?`,
  text: `${peer.name} pauses until its last records are here, and then becomes the standby. ` +
    'Nothing is lost.',
  action: 'Switch over',
  run: async () => {
    await call('StandbyService/Switchover')
    page.draw()
  },
})

const failOver = name => ask({
  title: `Make ${name} the primary without the other cluster?`,
  action: 'Fail over',
  kind: 'no',
  confirmation: name,
  preview: async () => {
    const { copied_until_ms, aborted_partitions, differences } =
      await call('StandbyService/Failover', { validate_only: true })
    const missing = isKnown(copied_until_ms)
      ? `Records and other changes since ${time(copied_until_ms)} may be missing.`
      : 'It is unknown how many records and other changes are missing.'
    const aborted = aborted_partitions.length > 0
      ? ` Open transactions are aborted in ${some(aborted_partitions.length, 'partition')}.`
      : ''
    return [missing + aborted,
      ...differences.map(({ what }) => ` Applications may fail here, because ${what}.`)]
  },
  run: async () => {
    await call('StandbyService/Failover')
    page.draw()
  },
})

const fence = name => ask({
  title: `Stop ${name} from serving applications?`,
  text: 'It becomes a standby, so that its clients move to the other cluster once that has taken ' +
    'over. A failover here undoes this.',
  action: 'Fence',
  kind: 'no',
  confirmation: name,
  run: async () => {
    await call('StandbyService/FencePrimary')
    page.draw()
  },
})
