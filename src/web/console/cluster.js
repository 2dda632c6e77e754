// The screen of the cluster: problems with their remedies, load, nodes, and groups that need
// attention.

import { may, mayChange } from './access.js'
import { call, callPages, hasCode, isTemporary } from './calls.js'
import { button, figures, h, terminal, withCommands } from './elements.js'
import { attentionTable, createQueue, mayCreateGroup } from './groups.js'
import { lastHour } from './history.js'
import { rateOf, slowest, sumOf } from './metrics.js'
import { latency, nodes } from './nodes.js'
import { page } from './page.js'
import { bandwidth, count, duration, rate, some, someOf } from './text.js'
import { createTopic } from './topics.js'
import { verdict } from './verdict.js'

const PRODUCE = ['LogService/Produce', 'LogService/ProduceStream', 'Kafka/Produce']

/** @param {import('./calls.js').Message} finding */
export const finding = ({ is_problem, about, what, remedy }) =>
  h(`div.note${is_problem ? '.bad' : ''}`, {}, h('b', {}, someOf(about)), ' ', withCommands(what),
    h('div.dim', {}, withCommands(remedy)))

// Returns a part of the screen, or else its error. An outage must not hide the other parts.
const orError = part => part.catch(error => {
  if (!isTemporary(error) || hasCode(error, 'no_response')) throw error
  return h('p.bad', {}, 'Unknown: ', withCommands(error.message))
})

const attention = async () => attentionTable((await callPages('GroupService/ListGroups')).groups)

export function headline() {
  const { kind, summary } = verdict()
  return h('h1.verdict', {},
    h('span', {}, h(`span.${kind}`, {}, kind === 'unknown' ? '○ ' : '● '), summary))
}

export async function cluster() {
  const [bucket, groups] = await Promise.all([orError(backup()), orError(attention())])
  const { kind, findings } = verdict()
  const isWorking = kind !== 'bad' && page.cluster.nodes.every(node => node.alive)
  if (page.cluster.topic_count === 0 && isWorking) return welcome(findings)
  const { produced, fetched, lag } = lastHour()
  const lagBound = sumOf('quipu_group_lag_unknown_partitions') > 0 ? 'at least ' : ''
  const slowestWrite = Math.max(
    ...PRODUCE.map(method => slowest('quipu_rpc_request_duration_seconds', { method })))
  return [
    headline(),
    h('div.notes', {}, findings.map(finding)),
    !may('monitor')
      && h('p.dim', {}, 'The page covers only the topics and groups that you may see.'),
    figures(
      { label: 'Produced', unit: 'records/s', line: produced,
        value: rate(rateOf('quipu_topic_produced_records_total')) },
      { label: 'Consumed', unit: 'records/s', line: fetched,
        value: rate(rateOf('quipu_topic_fetched_records_total')) },
      { label: 'Lag', unit: 'records', line: lag,
        // Only the leaders of partitions report lags.
        value: page.cluster.offline_partitions ? '–'
          : lagBound + count(sumOf('quipu_group_lag_records')) },
      { label: 'Produce p99', value: latency(slowestWrite) }),
    nodes(),
    h('h2', {}, 'Backup'),
    bucket,
    h('h2', {}, 'Groups and queues that need attention'),
    groups,
    terminal('quipu doctor'),
  ]
}

const BUCKET_STATES = {
  BUCKET_STATE_ACTIVE: 'The nodes upload all records.',
  BUCKET_STATE_PAUSED: 'The uploads are off.',
  BUCKET_STATE_READ_ONLY: 'The bucket belongs to another cluster, so the nodes only read it.',
}

async function backup() {
  const { bucket } = await call('BucketService/DescribeBucket')
  if (!bucket) {
    return h('p.dim', {}, withCommands('None. To begin one: quipu backup set s3://BUCKET/PREFIX'))
  }
  // Without metrics of the bucket, the age would seem to be 0.
  const hasAge = bucket.state === 'BUCKET_STATE_ACTIVE' && sumOf('quipu_bucket_requests_total') > 0
  const ages = page.cluster.nodes
    .map(({ id }) => sumOf('quipu_bucket_restore_age_seconds', {}, id) ?? 0)
  const { restore } = bucket
  return [
    h('p', {}, h('code', {}, bucket.url), ' ', BUCKET_STATES[bucket.state]),
    restore ? h('p', {}, `Restoring: ${restore.complete_partitions} of `
      + `${some(restore.partition_count, 'partition')}.`) : [],
    restore?.error ? h('p.bad', {}, `The restore makes no progress: ${restore.error}`) : [],
    (restore ?? bucket.last_restore)?.losses
      ?.map(loss => h('p.warn', {}, `Lost in the restore: ${loss}`)) ?? [],
    figures(
      { label: 'Age of the backup', value: hasAge ? duration(1000 * Math.max(...ages)) : '–' },
      { label: 'History limit', value: duration(Number(bucket.history_ms)) },
      { label: 'Uploads', value: bandwidth(rateOf('quipu_bucket_written_bytes_total')) },
      { label: 'Downloads', value: bandwidth(rateOf('quipu_bucket_read_bytes_total')) }),
    h('p.dim', {},
      withCommands('For the times to which you can restore, run: quipu backup status')),
  ]
}

// Returns the first page of an empty cluster.
function welcome(findings) {
  const examples = {
    'In a terminal': 'quipu topic create orders\necho hello | quipu produce orders\n' +
      'quipu consume orders --last 10',
    'With curl':
      `curl -d hello ${location.origin}/topics/orders\ncurl ${location.origin}/topics/orders`,
    'With clients of Kafka': `bootstrap.servers=${location.host}`,
  }
  return [
    h('h1', {}, 'Quipu is ready', h('small', {}, 'nothing is stored yet')),
    h('div.notes', {}, findings.map(finding)),
    h('p', {}, 'This address is all that clients need: ', h('code', {}, location.host),
      '. It speaks gRPC, Kafka’s protocol and HTTP.'),
    h('div.cards', {}, Object.entries(examples).map(([title, text]) =>
      h('div', {}, h('h2', {}, title), h('pre', {}, text)))),
    h('div.row', {}, mayChange('create') && button('Create a topic', createTopic, 'go'),
      mayCreateGroup() && button('Create a queue', createQueue)),
  ]
}
