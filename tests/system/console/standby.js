// Switches over and fails over in the console. The nodes are the primary `hq`, its standby `dr`,
// and a third cluster for a link. The tests build on each other.

const assert = require('node:assert/strict')
const fs = require('node:fs')
const {
  NODES, PIDS, call, createGroup, createQueue, createTopic, createUser, numbered, produce, test,
  until, whileFrozen,
} = require('./browser.js')

const [HQ, DR, EDGE] = NODES

test('a failover names what it abandons, and needs no command line', async parts => {
  const { button, dialog, field, open, row, submit } = parts
  // A new pair has no primary, and neither cluster can know what a silent peer contains.
  await whileFrozen([PIDS[1]], async () => {
    await open('standby')
    await row(/silent/).waitFor()
    await button('Fail over…').click()
    await dialog.getByText('The rest will be missing.').waitFor()
    await field('to confirm').fill('hq')
    await submit('Fail over without the rest')
  })
  await row(/hq \(this one\)\s*primary/).waitFor()
})

test('a standby shows what it has copied, and offers no change', async parts => {
  const { page, heading, open, row } = parts
  await createTopic('orders')
  await createGroup('billing', ['orders'])
  await createQueue('jobs')
  await produce('orders', 0, numbered('order', 0, 100))
  await open('topic/orders', DR)
  await row('order99').waitFor()
  for (const [screen, name] of [['group', 'billing'], ['queue', 'jobs']]) {
    await open(`${screen}/${name}`, DR)
    await heading(name)
    await page.getByText('This cluster is a standby').waitFor()
    assert.deepEqual(await page.locator('main button', { hasNotText: /^Cop/ }).allInnerTexts(), [])
  }
})

test('the user of a link sees only its topics, although the standby reads all', async parts => {
  const { page, open, row } = parts
  const token = await createUser('edge', 'read orders*', 'group link.*')
  const access = { ca: fs.readFileSync(process.env.CA, 'utf8'), token }
  await call('LinkService/CreateLink',
    { name: 'hq', servers: [HQ, DR].map(node => new URL(node).host), topics: ['orders'], access },
    { node: EDGE })
  await page.addInitScript(token => { localStorage.token = token }, token)
  await open('topics')
  await row('orders').waitFor()
  assert.deepEqual(await page.locator('tbody td:first-child').allInnerTexts(), ['orders'])
}, { token: null })

test('a switchover is shown as running after its dialog has closed', async parts => {
  const { page, button, open, row, submit } = parts
  const { promise: isReleased, resolve: release } = Promise.withResolvers()
  await page.route(/Switchover$/, route => isReleased.then(() => route.continue()))
  await open('standby', DR)
  await row(/dr \(this one\)\s*standby\s*ready/).waitFor()
  await button('Switch over…').click()
  await button('Switch over').click()
  await submit(/^(Close|Cancel)$/)
  await page.getByText('A switchover is in progress.').waitFor()
  release()
  await row(/dr \(this one\)\s*primary/).waitFor()
})

test('a failover advises a switchover while the primary answers', async parts => {
  const { button, dialog, open, row } = parts
  await open('standby')
  await row(/hq \(this one\)\s*standby\s*ready/).waitFor()
  await button('Fail over…').click()
  await dialog.getByText('dr answers. Switch over instead').waitFor()
})

test('a silent primary needs attention, and a failover happens once', async parts => {
  const { page, button, dialog, field, loseResponse, open, row } = parts
  await open('standby')
  await whileFrozen([PIDS[1]], async () => {
    await row(/^dr\s*silent/).waitFor()
    await page.locator('nav small[title="needs attention"]').waitFor()
    await button('Fail over…').click()
    await dialog.getByText('may be missing').waitFor()
    await field('to confirm').fill('hq')
    await loseResponse(/Failover$/)
    await button('Fail over').click()
    await dialog.getByText('hq is the primary already').waitFor()
    assert.ok(await button('Fail over').isDisabled())
    await button('Cancel').click()
  })
  await row(/hq \(this one\)\s*primary/).waitFor()
  await row(/^dr\s*standby\s*ready/).waitFor()
})

test('a link does not count the offsets that a failover has skipped', async ({ open, row }) => {
  await produce('orders', 0, numbered('order', 100, 111))
  await until(async () => {
    const { partitions } = await call('LinkService/DescribeLink', { name: 'hq' }, { node: EDGE })
    return partitions[0]?.end_offset > 1e9
  })
  await open('links', EDGE)
  await row(/^orders.*live1111none/).waitFor()
})
