// The screen of the cluster: problems with their remedies, load, nodes, and groups that need
// attention.

import { call, callPages } from './calls.js'
import { button, figures, h, terminal, withCommands } from './elements.js'
import { attentionTable, createQueue } from './groups.js'
import { lastHour } from './history.js'
import { rateOf, slowest, sumOf } from './metrics.js'
import { nodes } from './nodes.js'
import { page } from './page.js'
import { count, duration, rate, size } from './text.js'
import { createTopic } from './topics.js'

const PRODUCE = ['LogService/Produce', 'LogService/ProduceStream', 'Kafka/Produce']

// The last problems, and the call that finds the next ones. It can take some seconds while the
// cluster changes, and the screen must not wait for it then.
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

export const isHealthy = cluster =>
  cluster.nodes.every(node => node.alive) && !cluster.offline_partitions

const note = ({ is_problem, about, what, remedy }) => h(`div.note${is_problem ? '.bad' : ''}`, {},
  h('b', {}, about.slice(0, 3).join(', ')), ' ', withCommands(what),
  h('div.dim', {}, withCommands(remedy)))

export async function cluster() {
  const found = problems(), { groups } = await callPages('GroupService/ListGroups')
  if (page.cluster.topic_count === 0 && found.ok) return welcome()
  const { produced, fetched, lag } = lastHour()
  const lagBound = sumOf('quipu_group_lag_unknown_partitions') > 0 ? 'at least ' : ''
  const slowestWrite = Math.max(
    ...PRODUCE.map(method => slowest('quipu_rpc_request_duration_seconds', { method })))
  return [
    h('h1', {}, h('span', {}, h(found.ok ? 'span.ok' : 'span.bad', {}, '● '), found.summary)),
    h('div.notes', {}, found.findings.map(note)),
    figures(
      { label: 'Produced', unit: 'records/s', line: produced,
        value: rate(rateOf('quipu_topic_produced_records_total')) },
      { label: 'Consumed', unit: 'records/s', line: fetched,
        value: rate(rateOf('quipu_topic_fetched_records_total')) },
      { label: 'Lag', unit: 'records', line: lag,
        // Only the leaders of partitions report lags.
        value: page.cluster.offline_partitions ? '–'
          : lagBound + count(sumOf('quipu_group_lag_records')) },
      { label: 'Produce p99', value: slowestWrite ? duration(slowestWrite) : '–' }),
    nodes(),
    h('h2', {}, 'Backup'),
    await backup(),
    h('h2', {}, 'Groups and queues that need attention'),
    attentionTable(groups),
    terminal('quipu doctor'),
  ]
}

const BUCKET_STATES = {
  BUCKET_STATE_ACTIVE: 'The nodes upload all records.',
  BUCKET_STATE_PAUSED: 'The uploads are off.',
  BUCKET_STATE_READ_ONLY: 'The bucket belongs to another cluster, so the nodes only read it.',
}

async function backup() {
  const { bucket, error } = await call('BucketService/DescribeBucket').catch(error => ({ error }))
  if (error) return h('p.bad', {}, error.message)
  if (!bucket) {
    return h('p.dim', {}, withCommands('None. To begin one: quipu backup set s3://BUCKET/PREFIX'))
  }
  // Without metrics of the bucket, the age would seem to be 0.
  const hasAge = bucket.state === 'BUCKET_STATE_ACTIVE' && sumOf('quipu_bucket_requests_total') > 0
  const ages = page.cluster.nodes.map(({ id }) => sumOf('quipu_bucket_restore_age_seconds', {}, id))
  const { restore } = bucket
  return [
    h('p', {}, h('code', {}, bucket.url), ' ', BUCKET_STATES[bucket.state]),
    restore
      ? h('p', {}, `Restoring: ${restore.complete_partitions} of ${restore.partition_count} partitions.`)
      : [],
    restore?.error ? h('p.bad', {}, `The restore makes no progress: ${restore.error}`) : [],
    (restore ?? bucket.last_restore)?.losses
      ?.map(loss => h('p.warn', {}, `Lost in the restore: ${loss}`)) ?? [],
    figures(
      { label: 'Age of the backup', value: hasAge ? duration(1000 * Math.max(...ages)) : '–' },
      { label: 'History limit', value: duration(Number(bucket.history_ms)) },
      { label: 'Uploads', value: `${size(rateOf('quipu_bucket_written_bytes_total'))}/s` },
      { label: 'Downloads', value: `${size(rateOf('quipu_bucket_read_bytes_total'))}/s` }),
    h('p.dim', {},
      withCommands('For the times to which you can restore, run: quipu backup status')),
  ]
}

// Returns the first page of an empty cluster.
function welcome() {
  const examples = {
    'In a terminal': 'quipu topic create orders\necho hello | quipu produce orders\n' +
      'quipu consume orders --last 10',
    'With curl':
      `curl -d hello ${location.origin}/topics/orders\ncurl ${location.origin}/topics/orders`,
    'With clients of Kafka': `bootstrap.servers=${location.host}`,
  }
  return [
    h('h1', {}, 'Quipu is ready', h('small', {}, 'nothing is stored yet')),
    h('p', {}, 'This address is all that clients need: ', h('code', {}, location.host),
      '. It speaks gRPC, Kafka’s protocol and HTTP.'),
    h('div.cards', {}, Object.entries(examples).map(([title, text]) =>
      h('div', {}, h('h2', {}, title), h('pre', {}, text)))),
    h('div.row', {}, button('Create a topic', createTopic, 'go'),
      button('Create a queue', createQueue)),
  ]
}
