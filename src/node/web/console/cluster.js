// The screen of the cluster: problems with their remedies, load, nodes, and groups that need attention.

import { call, callPages } from './calls.js'
import { button, figures, h, table, terminal } from './elements.js'
import { groupTable, needsAttention } from './groups.js'
import { lastHour } from './history.js'
import { rateOf, slowest, sumOf } from './metrics.js'
import { page } from './page.js'
import { count, duration, rate, size } from './text.js'
import { createTopic } from './topics.js'

const PRODUCE = ['LogService/Produce', 'LogService/ProduceStream', 'Kafka/Produce']
// A disk whose syncs take longer is a reason for slow writes.
const SLOW_SYNC_MS = 100

// Returns text in which commands look like commands. Remedies end with a command, or have it between backticks.
export const withCommands = text => text.split(/(`[^`]+`|quipu [^;`]+)/).map(part =>
  part.startsWith('`') ? h('code', {}, part.slice(1, -1)) : part.startsWith('quipu ') ? h('code', {}, part) : part)

// The last problems, and the call that finds the next ones. It can take some seconds while the cluster changes, and the
// screen must not wait for it then.
let found = null, finding = null

export function problems() {
  finding ??= call('ClusterService/FindProblems').then(response => {
    const isFirst = found === null
    found = response
    if (isFirst) page.draw()
  }).catch(() => {}).finally(() => { finding = null })
  const ok = isHealthy(page.cluster), isOutdated = found?.ok && !ok
  return found && !isOutdated ? found : { ok, summary: 'Looking for problems…', findings: [] }
}

export const isHealthy = cluster => cluster.nodes.every(node => node.alive) && !cluster.offline_partitions

const note = ({ is_problem, about, what, remedy }) => h(`div.note${is_problem ? '.bad' : ''}`, {},
  h('b', {}, about.slice(0, 3).join(', ')), ' ', withCommands(what), h('div.dim', {}, withCommands(remedy)))

export async function cluster() {
  const found = problems(), { groups } = await callPages('GroupService/ListGroups')
  if (page.cluster.topic_count === 0 && found.ok) return welcome()
  const { produced, fetched, unread } = lastHour()
  const slowestWrite = Math.max(...PRODUCE.map(method => slowest('quipu_rpc_request_duration_seconds', { method })))
  return [
    h('h1', {}, h('span', {}, h(found.ok ? 'span.ok' : 'span.bad', {}, '● '), found.summary)),
    found.findings.map(note),
    figures(
      { label: 'Stored', value: rate(rateOf('quipu_topic_produced_records_total')), unit: 'records/s', line: produced },
      { label: 'Read', value: rate(rateOf('quipu_topic_fetched_records_total')), unit: 'records/s', line: fetched },
      { label: 'Unread by groups', value: count(sumOf('quipu_group_lag_records')), unit: 'records', line: unread },
      { label: 'Slowest 1 % of writes', value: slowestWrite ? duration(slowestWrite) : '–' }),
    table([['Node'], ['State'], ['Leads', 'n'], ['Stores', 'n x'], ['Sends', 'n x'], ['Slowest 1 % of syncs', 'n x'],
      ['Disk free', 'n'], ['Clients', 'n x'], ['Version', 'n x']], page.cluster.nodes.map(node)),
    await bucket(),
    h('h2', {}, 'Groups that need attention'),
    groupTable(groups.filter(needsAttention), 'None: all groups have read everything.'),
    terminal('quipu doctor'),
  ]
}

const BUCKET_STATES = {
  BUCKET_STATE_ACTIVE: 'The nodes upload all records.',
  BUCKET_STATE_PAUSED: 'The uploads are off.',
  BUCKET_STATE_READ_ONLY: 'The bucket belongs to another cluster, so the nodes only read it.',
}

async function bucket() {
  const { bucket } = sumOf('quipu_bucket_requests_total') > 0 ? await call('BucketService/DescribeBucket').catch(() => ({})) : {}
  if (!bucket) return []
  const ages = page.cluster.nodes.map(({ id }) => sumOf('quipu_bucket_restore_age_seconds', {}, id))
  const { restore } = bucket
  return [
    h('h2', {}, 'Bucket'),
    h('p', {}, h('code', {}, bucket.url), ' ', BUCKET_STATES[bucket.state]),
    restore ? h('p', {}, `Restoring: ${restore.complete_partitions} of ${restore.partitions} partitions.`) : [],
    restore?.error ? h('p.bad', {}, `The restore makes no progress: ${restore.error}`) : [],
    (restore ?? bucket.last_restore)?.losses?.map(loss => h('p.warn', {}, `Lost in the restore: ${loss}`)) ?? [],
    figures(
      { label: 'Age of the backup', value: bucket.state === 'BUCKET_STATE_ACTIVE' ? duration(1000 * Math.max(...ages)) : '–' },
      { label: 'Restores reach back', value: duration(Number(bucket.history_ms)) },
      { label: 'Uploads', value: `${size(rateOf('quipu_bucket_written_bytes_total'))}/s` },
      { label: 'Downloads', value: `${size(rateOf('quipu_bucket_read_bytes_total'))}/s` }),
  ]
}

function node({ id, alive, state, leader_count, replica_count, version }) {
  const name = state.replace('NODE_STATE_', '').toLowerCase()
  const first = [h('b', {}, `node ${id}`), alive ? h(name === 'active' ? 'span.ok' : 'span.warn', {}, name) : h('span.bad', {}, 'down'),
    `${leader_count} of ${replica_count}`]
  if (!alive) return { cells: [...first, '', '', '', '', '', version] }
  const sync = slowest('quipu_storage_fsync_duration_seconds', {}, id)
  return { cells: [...first,
    `${size(rateOf('quipu_topic_produced_bytes_total', {}, id))}/s`,
    `${size(rateOf('quipu_topic_fetched_bytes_total', {}, id))}/s`,
    h('span', { class: sync > SLOW_SYNC_MS && 'warn' }, sync ? duration(sync) : '–'),
    size(sumOf('quipu_storage_disk_free_bytes', {}, id)),
    count(sumOf('quipu_rpc_connections', {}, id)),
    version] }
}

// Returns the first page of an empty cluster.
function welcome() {
  const examples = {
    'In a terminal': 'quipu topic create orders\necho hello | quipu produce orders\nquipu consume orders --last 10',
    'With curl': `curl -d hello ${location.origin}/topics/orders\ncurl ${location.origin}/topics/orders`,
    'With clients of Kafka': `bootstrap.servers=${location.host}`,
  }
  return [
    h('h1', {}, 'Quipu is ready', h('small', {}, 'nothing is stored yet')),
    h('p', {}, 'This address is all that clients need: ', h('code', {}, location.host),
      '. It speaks gRPC, Kafka’s protocol and HTTP.'),
    h('div.cards', {}, Object.entries(examples).map(([title, text]) =>
      h('div', {}, h('h2', {}, title), h('pre', {}, text)))),
    h('div.row', {}, button('Create a topic', createTopic, 'go')),
  ]
}
