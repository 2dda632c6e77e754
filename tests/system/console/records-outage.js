// Records and dead letters while one of three nodes is frozen.

const { PIDS, call, partsOf, produce, test, until, whileFrozen } = require('./browser.js')
const { nextMillisecond, says, showsValues } = require('./records-parts.js')

test('a partition without a leader is named, and the others are shown', async parts => {
  const { page, open } = parts
  // Each node receives one partition.
  await until(async () =>
    (await call('ClusterService/DescribeCluster')).nodes.filter(node => node.alive).length === 3)
  const { topic } = await call('TopicService/CreateTopic',
    { name: 'split', partition_count: 3, replication_factor: 1 })
  const [first, second, lost] =
    topic.partitions.toSorted((a, b) => a.replicas[0] - b.replicas[0]).map(({ index }) => index)
  await call('GroupService/CreateGroup', { name: 'split', mode: 'GROUP_MODE_QUEUE',
    topics: ['split'], start: { boundary: 'LOG_BOUNDARY_EARLIEST' } })
  for (const [partition, value] of [[first, 'a'], [lost, 'b'], [second, 'c']]) {
    await produce('split', partition, [value])
    await nextMillisecond()
  }
  for (let left = 3; left > 0;) {
    const { deliveries } = await call('QueueService/Receive', { group: 'split' })
    const receipts = deliveries.map(({ receipt }) => receipt)
    if (receipts.length > 0) await call('QueueService/Nack', { receipts, dead_letter: true })
    left -= receipts.length
  }

  await whileFrozen([PIDS[2]], async () => {
    // Both pages wait for the frozen node at the same time.
    const queue = await page.context().newPage()
    await Promise.all([open('topic/split'), partsOf(queue).open('queue/split')])
    await showsValues(page, ['c', 'a'])
    await says(page, new RegExp(`lack records of partition ${lost}[^]*\n2 records`))
    await showsValues(queue, first < second ? ['a', 'c'] : ['c', 'a'])
    await says(queue, /omits 1 partition/)
    await queue.close()
  })
  await showsValues(page, ['c', 'b', 'a'])
  await says(page, /All 3 records/)
})
