// Old or unknown state never looks healthy. The cluster has three nodes.

const assert = require('node:assert/strict')
const { createHash, randomBytes } = require('node:crypto')
const {
  PHONE, PIDS, call, createQueue, createUser, produce, test, until, whileFrozen,
} = require('./browser.js')

const dot = (page, title) => page.locator(`nav small[title="${title}"]`).waitFor()

test('a slow screen is loading, and a failing one is stale', async parts => {
  const { page, open, row } = parts
  await until(async () => (await call('ClusterService/DescribeCluster')).nodes.length === 3)
  await createQueue('jobs')
  await open('topics')
  await row('jobs').waitFor()
  const { promise: isReleased, resolve: release } = Promise.withResolvers()
  await page.route(/ListExchanges$/, route => isReleased.then(() => route.continue()))
  await page.getByRole('link', { name: 'Exchanges' }).click()
  await page.getByText('Loading…').waitFor()
  assert.equal(await row('jobs').count(), 0)
  release()

  await open('topics')
  await page.route(/ListTopics$/, route => route.abort())
  await page.locator('aside', { hasText: /does not answer.*shows the state of/ }).waitFor()
  assert.equal(await row('jobs').count(), 1)
  await page.unroute(/ListTopics$/)
  await page.locator('aside:empty').waitFor({ state: 'attached' })
})

test('a user expires with the last of the tokens', async ({ open, row }) => {
  await createUser('shop')
  const sha256 = createHash('sha256').update(randomBytes(16)).digest('base64')
  const add_tokens = [{ sha256, expires_ms: Date.now() + 100 * 864e5 }]
  await call('UserService/AlterUser', { name: 'shop', add_tokens })
  await open('users')
  await row(/shop.*never$/).waitFor()
})

test('the navigation has the verdict of the doctor on each screen', async ({ page, open }) => {
  await open('topics')
  await dot(page, 'healthy')
  // All nodes work, so only the doctor knows this problem.
  await createQueue('broken', { breaker_failures: 1 })
  await produce('broken', 0, ['job'])
  const { deliveries } = await call('QueueService/Receive', { group: 'broken' })
  await call('QueueService/Nack', { receipts: [deliveries[0].receipt] })
  await dot(page, 'needs attention')
  await open('cluster')
  await page.locator('h1', { hasText: /has \d problem/ }).waitFor()
  await call('GroupService/DeleteGroup', { group: 'broken', force: true })

  await page.route(/FindProblems$/, route => route.abort())
  await dot(page, 'state unknown')
  await page.locator('h1', { hasText: 'The search for problems has failed' }).waitFor()
})

test('a node is drained and resumed, and is not removed without a substitute', async parts => {
  const { button, field, open, refusal, row, submit } = parts
  await open('cluster')
  await row('node 3').click()
  await button('Drain node 3…').click()
  await submit('Drain')
  await row(/node 3drain/).waitFor()
  await button('Resume node 3…').click()
  await submit('Resume')
  await row('node 3active').waitFor()
  await button('Remove node 3…').click()
  await field('to confirm').fill('node 3')
  await button('Remove').click()
  await refusal(/replica/)
}, { viewport: PHONE })

test('a frozen node does not look healthy', async ({ page, heading, open, row }) => {
  await open('cluster')
  await dot(page, 'healthy')
  await whileFrozen(PIDS.slice(0, 1), async () => {
    await page.locator('aside', { hasText: /does not answer.*shows the state of/ }).waitFor()
    await dot(page, 'state unknown')
    await heading('The state of the cluster is unknown.')
    assert.equal(await row('node 1').count(), 1)
  })
  await page.locator('aside:empty').waitFor({ state: 'attached' })
})

test('a queue without a majority needs attention', async ({ page, open, row }) => {
  await whileFrozen(PIDS.slice(1), async () => {
    await open('cluster')
    await row(/node 2down/).waitFor()
    await row(/^jobs.*unknown/).waitFor()
    await dot(page, 'needs attention')
  })
})
