// Does the daily jobs in the console, mostly on a phone, which no page or dialog may exceed. Each
// test builds on the previous ones.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { createHash } = require('node:crypto')
const fs = require('node:fs')
const {
  NODE, PHONE, call, createGroup, createTopic, numbered, produce, test, until,
} = require('./browser.js')

const SCREENS = ['cluster', 'topics', 'topic/sales', 'topic/sales/partitions', 'groups',
  'group/sales-reader', 'queues', 'queue/sales-jobs', 'exchanges', 'standby', 'links', 'users',
  'trace/sales/0/0']
// Not UTC, so that a time in the wrong zone fails the test.
const ZONE = { id: 'Asia/Kolkata', aheadMs: 5.5 * 36e5 }
const ON_PHONE = { viewport: PHONE, timezoneId: ZONE.id }
const topic = 'sales'

// Returns a time for a field, in the browser's zone and without the zeros that the field drops.
const localTime = ms =>
  new Date(ms + ZONE.aheadMs).toISOString().replace(/\.?0*Z$/, '').replace(/(T.{5}):00$/, '$1')

// Stores 120 records in partition 0, then 10 in partition 1, then 130 in partition 0. Returns the
// time of the last batch, which is later than the others.
async function fillTopic() {
  await createTopic(topic, 2)
  let time
  for (const [partition, start, end] of [[0, 0, 120], [1, 0, 10], [0, 120, 250]]) {
    await produce(topic, partition, numbered('sale', start, end))
    const request = { topic, partition, offset: start, leader_only: true, max_wait_ms: 30_000 }
    time = (await call('LogService/Fetch', request)).records[0].append_time_ms
    await until(() => Date.now() > time + 1)
  }
  return time
}

test('an empty cluster offers the first topic', async parts => {
  const { button, field, heading, open, submit } = parts
  await open('cluster')
  await heading('Quipu is ready')
  await button('Create a topic').click()
  await field(/^Name/).fill('other')
  await submit('Create')
  await heading(/^other.*kept forever/)
})

test('the cluster page shows the backup', async ({ page, open }) => {
  const bucket = fs.realpathSync(fs.mkdtempSync('bucket-'))
  await open('cluster')
  await page.getByText('quipu backup set').waitFor()
  await call('BucketService/SetBucket', { url: `file://${bucket}` })
  await page.getByText('The nodes upload all records.').waitFor()
  await page.locator('.figures', { hasText: 'Age of the backup' }).waitFor()
  await call('BucketService/SetBucket', { is_paused: true })
  await page.getByText('The uploads are off.').waitFor()
  process.on('exit', () => fs.rmSync(bucket, { recursive: true }))
})

test('a time that the clocks skip or repeat is refused', async ({ page }) => {
  await page.goto(`${NODE}/#other@2026-10-25 02:30`)
  await page.getByText('This time is ambiguous').waitFor()
  await page.goto(`${NODE}/#other@2026-03-29 02:30`)
  await page.getByText('This time does not exist').waitFor()
  await page.goto(`${NODE}/#other@2026-10-25 02:30 +0100`)
  await page.waitForURL(/from=2026-10-25T01%3A30/)
}, { timezoneId: 'Europe/Berlin' })

test('a group is created and reset', async parts => {
  const { button, dialog, field, heading, open, submit } = parts
  const lastTime = await fillTopic()
  const group = `${topic}-reader`
  const offsets = async () => (await call('GroupService/FetchOffsets', { group }))
    .offsets.map(({ next_offset }) => next_offset)
  const previews = async (replayed, skipped) => {
    if (replayed > 0) await dialog.getByText(`will read ${replayed} records again.`).waitFor()
    if (skipped > 0) await dialog.getByText(`will skip ${skipped} records.`).waitFor()
  }

  // Create a group, and reset it to an offset.
  await open('groups')
  await button('New group').click()
  await field('Name').fill(group)
  await field('Topics').fill(topic)
  await submit('Create')
  await heading(`${group}consumer group`)
  await button('Reset…').click()
  await field('Reset to').selectOption('offset')
  await dialog.getByRole('spinbutton').fill('200')
  // Partition 1 has only ten records.
  await dialog.getByText('The reset fails in 1 of 2 partitions.').waitFor()
  assert.ok(await button('Reset').isDisabled())
  await field('Partitions').selectOption(`${topic}/0`)
  await previews(0, 200)
  assert.deepEqual(await offsets(), [0, 0])
  await submit('Reset 1 partition')
  assert.deepEqual(await offsets(), [200, 0])

  // Reset it to a time, and to the end.
  await button('Reset…').click()
  await dialog.locator('[name=time]').fill(localTime(lastTime))
  await previews(80, 10)
  await submit('Reset 2 partitions')
  assert.deepEqual(await offsets(), [120, 10])
  await button('Reset…').click()
  await field('Reset to').selectOption('LOG_BOUNDARY_LATEST')
  await previews(0, 130)
  await submit('Reset 2 partitions')
  assert.deepEqual(await offsets(), [250, 10])
}, ON_PHONE)

test('the settings of a topic change', async parts => {
  const { button, dialog, field, fits, heading, open, refusal, row, submit } = parts
  const config = async () =>
    (await call('TopicService/DescribeTopic', { name: topic })).topic.config
  const enter = async (setting, value) => {
    await button(`Change ${setting}`).click()
    const isChoice = await dialog.locator('select').count() > 0
    await (isChoice ? field('Value').selectOption(value) : field('Value').fill(value))
  }
  const warns = async text => {
    await button('Save').click()
    await dialog.getByText(text).waitFor()
  }

  // Change settings that delete nothing.
  await open(`topic/${topic}/settings`)
  await heading('kept forever')
  await fits()
  await enter('max.record.bytes', 'much')
  await button('Save').click()
  await refusal('Invalid value')
  await enter('max.record.bytes', '64Kb')
  await button('Save').click()
  await refusal('ambiguous')
  await enter('max.record.bytes', '64 ki')
  await submit('Save')
  await row('64KiB').waitFor()
  await enter('max.record.bytes', '500kB')
  await submit('Save')
  await row('500KB').waitFor()
  await enter('max.compaction.lag.ms', '7d')
  await submit('Save')
  await row('max.compaction.lag.ms7d').waitFor()
  await enter('max.compaction.lag.ms', 'unlimited')
  await submit('Save')
  await row('max.compaction.lag.msunlimited').waitFor()

  // Cancel a change that deletes records, and confirm others.
  await enter('retention.ms', '1ms')
  await warns(`260 records of ${topic} older than 1ms`)
  await button('Cancel').click()
  assert.equal((await config())['retention.ms'], 'unlimited')
  await enter('retention.ms', '7d')
  await warns('older than 7days will be deleted')
  await submit('Save and delete records')
  await enter('retention.bytes', '10GiB')
  await warns('larger than 10GiB')
  await submit('Save and delete records')
  await heading('kept for 7d · at most 10GiB per partition')
  await enter('retention', 'consumed')
  await submit('Save')
  await heading('kept until consumed, at least 7d · at most 10GiB per partition')
  await fits()
  await enter('cleanup.policy', 'compact,delete')
  await button('Save').click()
  // The cluster has a bucket.
  await refusal('only a new topic can be compacted')
  // Without its minimum time, the topic would delete consumed records at once.
  await enter('retention.ms', 'unlimited')
  await warns('have read will be deleted at once')
  await button('Cancel').click()

  // See that compaction alone ignores the retention settings.
  const compacted = { 'cleanup.policy': 'compact', 'retention.ms': '7d' }
  await call('TopicService/CreateTopic', { name: `${topic}-prices`, config: compacted })
  await open(`topic/${topic}-prices/settings`)
  await heading(/replicas? · compacted by key · \d/)
  await enter('cleanup.policy', 'compact,delete')
  await warns('older than 7days will be deleted')
  await submit('Save and delete records')
  await heading('kept for 7d · compacted by key')
}, ON_PHONE)

test('queues are created', async parts => {
  const { page, button, field, fits, heading, open, refusal, row, submit } = parts
  const create = async name => {
    await open('queues')
    await button('New queue').click()
    await field(/^Name/).fill(name)
  }

  // Create a queue by its name alone.
  const jobs = `${topic}-jobs`
  await create(jobs)
  await submit('Create')
  await heading(`${jobs}queue · reads ${jobs}`)
  const { group } = await call('GroupService/DescribeGroup', { group: jobs })
  assert.deepEqual(group.own_topics, [jobs])
  await open(`topic/${jobs}`)
  await heading('kept until consumed ·')

  // Get no topic from a queue whose name is taken.
  await create(`${topic}-reader`)
  await button('Create').click()
  await refusal('already exists')
  const { topics } = await call('TopicService/ListTopics', { prefix: `${topic}-reader` })
  assert.deepEqual(topics, [])

  // Create a queue on existing topics, ordered by key.
  await create(`${topic}-keyed`)
  await field('Records come from').selectOption('existing')
  await field(/^Topics/).fill(`${topic}, other`)
  await field('Ordered by key').check()
  await submit('Create')
  await heading(`queue, ordered by key · reads ${topic}, other`)
  await fits()

  // Get a warning that a reset forgets a dead letter.
  await produce(jobs, 0, ['job'])
  const { deliveries } = await call('QueueService/Receive', { group: jobs, wait_ms: 30_000 })
  await call('QueueService/Nack', { receipts: [deliveries[0].receipt], dead_letter: true })
  await open(`queue/${jobs}`)
  await button('Reset…').click()
  await page.getByText('will forget 1 leased, delayed or failed record').waitFor()
  await submit('Reset 1 partition')

  // Find groups and queues in their own sections.
  await open('queues')
  await row(jobs).waitFor()
  assert.equal(await row(`${topic}-reader`).count(), 0)
  await open('groups')
  await row(`${topic}-reader`).waitFor()
  assert.equal(await row(jobs).count(), 0)
  await page.goto(`${NODE}/#group/${jobs}`)
  await page.locator('nav [aria-current]', { hasText: 'Queues' }).waitFor()
}, ON_PHONE)

test('a queue pauses, and subscribes to a further topic', async parts => {
  const { button, field, open, row, submit } = parts
  await createGroup('emails', [topic], { mode: 'GROUP_MODE_QUEUE' })
  await open('queue/emails')
  await button('Pause').click()
  await button('Resume').click()
  await button('Pause').waitFor()
  await button('Subscribe…').click()
  await field(/^Topic/).fill('other')
  await field(/^Filter/).fill("key = 'carl'")
  await submit('Subscribe')
  await row("key = 'carl'").waitFor()
}, ON_PHONE)

test('an exchange routes a published record to a queue', async parts => {
  const { page, button, dialog, field, fits, heading, open, row, submit } = parts
  const name = `${topic}-events`, queue = `${topic}-jobs`

  // Create an exchange, and bind a queue to it.
  await open('exchanges')
  await button('New exchange').click()
  await field(/^Name/).fill(name)
  await field(/^Type/).selectOption('EXCHANGE_TYPE_TOPIC')
  await submit('Create')
  await heading('topic exchange')
  await button('Bind…').click()
  await field(/^Name/).fill(queue)
  await field(/^Key/).fill('order.*')
  await submit('Bind')
  await row('order.*').waitFor()
  await fits()

  // Publish a record, at first with a key that no binding matches.
  await button('Publish…').click()
  await field('Routing key').fill('refund.paid')
  await field(/^Value/).fill('größer')
  await field(/^Headers/).fill('region=eu')
  await button('Publish').click()
  await dialog.getByText('No binding matches').waitFor()
  await field('Routing key').fill('order.paid')
  await submit('Publish')
  await page.getByText('stored in 1 queue').waitFor()
  const { value, headers } = await until(async () =>
    (await call('QueueService/Receive', { group: queue })).deliveries
      .find(({ record }) => record.key === btoa('order.paid'))?.record)
  assert.equal(Buffer.from(value, 'base64').toString(), 'größer')
  assert.equal(atob(headers.find(({ name }) => name === 'region').value), 'eu')

  // Remove the binding on the screen of its queue, and delete the exchange.
  await open(`queue/${queue}`)
  await button('Unbind…').click()
  await submit('Unbind')
  await row('order.*').waitFor({ state: 'detached' })
  await open(`exchange/${name}`)
  await button('Delete…').click()
  await field('to confirm').fill(name)
  await submit('Delete')
  await heading('Exchanges')
  await row(name).waitFor({ state: 'detached' })
}, ON_PHONE)

test('a user is created, and gets permissions and a quota', async parts => {
  const { page, button, open } = parts
  await open('users')
  await button('New user').click()
  await page.getByLabel('Name', { exact: true }).fill('shop')
  await page.getByLabel('May write to the topics').fill('orders*')
  await button('Create').click()
  const token = await page.locator('dialog code').innerText()
  assert.match(token, /^quipu_shop_[0-9a-f]{32}$/)
  await button('Close').click()
  await page.locator('tr', { hasText: 'shop' }).getByText('orders*').waitFor()

  // Change the permissions of the user.
  await page.locator('tr', { hasText: 'shop' }).click()
  await button('Grant…').click()
  await page.getByLabel('Names or patterns').fill('payments')
  await button('Grant').click()
  await button('Revoke read payments…').click()
  await button('Revoke').click()
  await page.locator('.tag', { hasText: 'payments' }).waitFor({ state: 'detached' })

  // Give the user a quota.
  await button('Quota…').click()
  await page.getByLabel('Written MB per second').fill('2')
  await button('Save').click()
  await page.locator('tr', { hasText: 'shop' }).getByText('2.0 MB/s per node').waitFor()

  // Log in with SCRAM and the token that the browser has created.
  const settings = [
    'security.protocol=SASL_SSL',
    'enable.ssl.certificate.verification=false',
    'sasl.username=shop',
    `sasl.password=${token}`,
  ]
  for (const bits of [256, 512]) {
    const options = [...settings, `sasl.mechanism=SCRAM-SHA-${bits}`]
      .flatMap(setting => ['-X', setting])
    execFileSync('kcat', ['-L', '-m', '30', '-b', new URL(NODE).host, ...options])
  }
}, ON_PHONE)

test('tokens are rotated and revoked', async parts => {
  const { page, button, dialog, field, fits, open, row, submit } = parts
  const name = 'leaked'
  const isValid = async token => (await page.request.post(`${NODE}/quipu.v1.UserService/ListUsers`,
    { data: {}, headers: { authorization: `Bearer ${token}` } })).ok()
  const rotate = async former => {
    await button('Rotate token…').click()
    await field('Days until').fill('30')
    if (former) await field('The current tokens').selectOption(former)
    await fits()
    await button('Create token').click()
    const token = await page.locator('dialog code').innerText()
    await submit('Close')
    // The screen shows the id of the token.
    const id = createHash('sha256').update(token).digest('hex').slice(0, 8)
    await button(`Revoke token ${id}…`).waitFor()
    return { token, id }
  }
  // Rotate the token of a user, first gently and then at once.
  await call('UserService/CreateUser', { name })
  await open('users')
  await row(name).click()
  const first = await rotate(), second = await rotate('keep')
  assert.ok(await isValid(first.token) && await isValid(second.token))
  await fits()
  await button(`Revoke token ${first.id}…`).click()
  await submit('Revoke')
  assert.ok(!await isValid(first.token) && await isValid(second.token))
  await button(`Revoke token ${first.id}…`).waitFor({ state: 'detached' })
  const third = await rotate('revoke')
  assert.ok(!await isValid(second.token) && await isValid(third.token))

  // Delete the user.
  await button('Delete user…').click()
  assert.ok(await dialog.getByRole('button', { name: 'Delete' }).isDisabled())
  await field('to confirm').fill(name)
  await submit('Delete')
  await row(name).waitFor({ state: 'detached' })
  assert.ok(!await isValid(third.token))
}, ON_PHONE)

test('the list of clients contains the browser', async parts => {
  const { page, fits, open, row } = parts
  await open('clients')
  const browser = row(/127\.0\.0\.1:\d+HTTP.*Mozilla/).first()
  await browser.waitFor()
  await fits()
  await page.getByLabel('Find an address').fill('no such client')
  await page.getByText('No client was found.').waitFor()
  await page.getByLabel('Find an address').fill('mozilla')
  await browser.waitFor()
}, ON_PHONE)

test('each screen fits a phone', async ({ page, fits, open }) => {
  for (const screen of SCREENS) {
    await open(screen)
    await page.locator('main h1').waitFor()
    if (screen === 'topic/sales') await page.locator('tbody tr').first().waitFor()
    await fits()
  }
}, ON_PHONE)

test('the keyboard finds a topic and opens it', async ({ page, heading, open, row }) => {
  await open('topics')
  await page.keyboard.press('/')
  await page.keyboard.type('othe')
  await heading(/^Topics1 of \d/)
  await row('other').waitFor()
  await page.getByLabel('Find a name').blur()
  await page.keyboard.press('j')
  await page.keyboard.press('Enter')
  await heading(/^other/)
  await page.getByLabel('Find a name').fill(`${topic}/0@100`)
  await page.keyboard.press('Enter')
  await page.waitForURL(`${NODE}/#topic/${topic}?partition=0&from=100`)
})

test('a new page shows the load of the past', async ({ page, open }) => {
  await open('cluster')
  await page.getByLabel('Produced in the last hour').locator('title', { hasText: /: (?!0$)/ })
    .first().waitFor({ state: 'attached' })
})

test('a queue, a group, records and a topic are deleted', async parts => {
  const { page, button, field, heading, open, row, submit } = parts
  const confirm = async (action, name) => {
    await button(`${action}…`).click()
    await field('to confirm').fill(name.slice(0, -1))
    assert.ok(await button(action).isDisabled())
    await field('to confirm').fill(name)
    await submit(action)
  }

  // Delete a queue and a group.
  for (const [kind, name] of [['queue', `${topic}-keyed`], ['group', `${topic}-reader`]]) {
    await open(`${kind}/${name}`)
    await confirm('Delete', name)
    await button(`New ${kind}`).waitFor()
    await row(name).waitFor({ state: 'detached' })
  }

  // Delete all records of a topic, and then the topic.
  await open(`topic/${topic}/settings`)
  await confirm('Delete all records', topic)
  const { partitions } = (await call('TopicService/DescribeTopic', { name: topic })).topic
  assert.equal(partitions[0].log_start_offset, 250)
  await open(`topic/${topic}/settings`)
  await confirm('Delete topic', topic)
  await heading('Topics')
  await page.getByRole('link', { name: topic, exact: true }).waitFor({ state: 'detached' })
}, ON_PHONE)
