// The table of nodes, and the dialogs that drain, resume and remove a node.

import { may } from './access.js'
import { call } from './calls.js'
import { ask } from './dialog.js'
import { button, h, table } from './elements.js'
import { rateOf, slowest, sumOf } from './metrics.js'
import { opens, page } from './page.js'
import { bandwidth, count, duration, size, some } from './text.js'

// A disk whose syncs take longer is a reason for slow writes.
const SLOW_SYNC_MS = 100
const COLUMNS = [['Node'], ['State'], ['Leads', 'n'], ['Produced', 'n x'], ['Consumed', 'n x'],
  ['Sync p99', 'n x'], ['Disk free', 'n'], ['Clients', 'n x'], ['Version', 'n x']]

const isActive = ({ state }) => state === 'NODE_STATE_ACTIVE'
const isLeaving = ({ state }) => state === 'NODE_STATE_REMOVING'

// Returns a result of `slowest` as a text.
export const latency = ms => ms === Infinity ? 'very slow' : ms > 0 ? duration(ms) : '–'

export function nodes() {
  const picked = page.cluster.nodes.find(({ id }) => id === page.picked)
  const row = node => ({
    ...may('admin') &&
      opens(node === picked, () => { page.picked = node === picked ? null : node.id }),
    cells: cells(node),
  })
  return [
    table(COLUMNS, page.cluster.nodes.map(row)),
    may('admin') &&
      (picked ? actions(picked) : h('p.dim', {}, 'Select a node to drain, resume or remove it.')),
  ]
}

function stateOf(node) {
  if (!node.alive) return h('span.bad', {}, 'down')
  if (isActive(node)) return h('span.ok', {}, 'active')
  if (isLeaving(node)) return h('span.warn', {}, 'being removed')
  return h('span.warn', {}, node.leader_count > 0 ? 'draining' : 'drained')
}

function cells(node) {
  const { id, alive, leader_count, replica_count, version } = node
  const first = [h('b', {}, `node ${id}`), stateOf(node), `${leader_count} of ${replica_count}`]
  if (!alive) return [...first, '', '', '', '', '', version]
  const sync = slowest('quipu_storage_fsync_duration_seconds', {}, id)
  return [...first,
    bandwidth(rateOf('quipu_topic_produced_bytes_total', {}, id)),
    bandwidth(rateOf('quipu_topic_fetched_bytes_total', {}, id)),
    h('span', { class: sync > SLOW_SYNC_MS && 'warn' }, latency(sync)),
    size(sumOf('quipu_storage_disk_free_bytes', {}, id)),
    count(sumOf('quipu_rpc_connections', {}, id)),
    version]
}

const actions = node => h('div.row', {},
  isActive(node)
    ? button(`Drain node ${node.id}…`, () => drain(node))
    : button(`Resume node ${node.id}…`, () => resume(node)),
  button(`Remove node ${node.id}…`, () => remove(node), 'no'))

const drain = ({ id }) => ask({
  title: `Drain node ${id}?`,
  text: 'Other nodes take over as leaders, so that you can stop this node. It keeps its replicas.',
  action: 'Drain',
  run: () => call('ClusterService/DrainNode', { node_id: id }),
})

const resume = node => ask({
  title: `Resume node ${node.id}?`,
  text: isLeaving(node)
    ? 'The node stays in the cluster. Replicas that have moved to other nodes do not return.'
    : 'The node leads partitions again.',
  action: 'Resume',
  run: () => call('ClusterService/ResumeNode', { node_id: node.id }),
})

const remove = ({ id, alive, replica_count }) => ask({
  title: `Remove node ${id}?`,
  text: `The cluster moves ${some(replica_count, 'replica')} to other nodes, and then removes the `
    + 'node permanently.',
  fields: alive ? [] : [{ name: 'lost', label: 'The node will never return', type: 'checkbox' }],
  confirmation: `node ${id}`,
  action: 'Remove',
  kind: 'no',
  run: ({ lost }) =>
    call('ClusterService/RemoveNode', { node_id: id, permanently_lost: Boolean(lost) }),
})
