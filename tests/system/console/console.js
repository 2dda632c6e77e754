// Does in Chromium what people do in the console, by mouse and by keyboard. Fails on errors in the
// browser, and if a page is wider than a phone.

const assert = require('node:assert/strict')
const { execFileSync } = require('node:child_process')
const { createHash } = require('node:crypto')
const fs = require('node:fs')
const { chromium } = require('playwright-core')

const { NODES, TOKEN } = process.env
const [NODE] = NODES.split(' ')
const bucket = fs.mkdtempSync('bucket-')
const PHONE = { width: 390, height: 800 }
const DESKTOP = { width: 1280, height: 800 }
const SCREENS = ['cluster', 'topics', 'topic/orders', 'topic/orders/partitions', 'groups',
  'group/billing', 'queues', 'queue/emails', 'exchanges', 'standby', 'links', 'users',
  'trace/other/0/0']
// Not UTC, so that a time in the wrong zone fails the test.
const ZONE = { id: 'Asia/Kolkata', aheadMs: 5.5 * 36e5 }
// The browser reports each response with such a status as an error. Some steps provoke them.
const REFUSAL = /the server responded with a status of 40[01349]/

async function main() {
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: ['--disable-background-networking'],
  })
  try {
    const context = await browser.newContext({ ignoreHTTPSErrors: true, timezoneId: ZONE.id })
    const page = await context.newPage()
    page.setDefaultTimeout(120_000)
    const errors = []
    page.on('pageerror', error => errors.push(error.message))
    page.on('console', message => message.type() === 'error' &&
      errors.push(`${message.location().url}: ${message.text()}`))
    const token = await work(page)
    assert.deepEqual(errors, [])

    await typeTimes(browser)
    for (const size of [DESKTOP, PHONE]) {
      console.log(`at a width of ${size.width} pixels:`)
      await page.setViewportSize(size)
      const topic = `sales-${size.width}`
      const times = await fillTopic(page, topic)
      await goToRecords(page, topic, times)
      await resetGroup(page, topic, times)
      await showProtobuf(page, topic)
      await changeSettings(page, topic)
      await createQueues(page, topic)
      await bindQueue(page, topic)
      await deleteThings(page, topic)
      await listClients(page)
    }
    // This moves leaders, so it comes after the steps that read and write records.
    for (const size of [DESKTOP, PHONE]) {
      await page.setViewportSize(size)
      await manageNode(page)
    }
    for (const size of [DESKTOP, PHONE]) {
      await page.setViewportSize(size)
      await redriveAll(page, `refunds-${size.width}`)
      await manageLogins(page, `leaked-${size.width}`)
    }
    await workWithoutPermission(page, token)
    await signOut(page)
    assert.deepEqual(errors.filter(error => !REFUSAL.test(error)), [])
  } finally {
    await browser.close()
    fs.rmSync(bucket, { recursive: true })
  }
}

// Makes a call as the console does.
const call = (page, method, request) => page.evaluate(async ([method, request]) =>
  (await import('/calls.js')).call(method, request), [method, request])

// Returns functions that find and use the parts of a page.
function partsOf(page) {
  const button = name => page.getByRole('button', { name, exact: true })
  const dialog = page.locator('dialog').last()
  // Fails if the page or its dialog scrolls sideways.
  const fits = async () => {
    const excess = await page.locator('html, dialog').evaluateAll(elements =>
      Math.max(...elements.map(element => element.scrollWidth - element.clientWidth)))
    assert.equal(excess, 0, `${page.url()} is ${excess} pixels too wide`)
  }
  return {
    button,
    dialog,
    fits,
    heading: text => page.locator('main h1', { hasText: text }).waitFor(),
    field: label => dialog.getByLabel(label),
    row: text => page.locator('main tbody tr', { hasText: text }),
    // Waits for the screen of the address, because the former screen can have the same controls.
    open: async path => {
      await page.goto(`${NODE}/#${path}`)
      await page.locator(`main[data-key="#${path}"]`).waitFor()
    },
    submit: async name => {
      await fits()
      await dialog.getByRole('button', { name, exact: true }).click()
      await dialog.waitFor({ state: 'detached' })
    },
    // Waits for an error in the dialog, and closes the dialog.
    refusal: async text => {
      await dialog.getByRole('alert').filter({ hasText: text }).waitFor()
      await fits()
      await button(/^(Cancel|Close)$/).click()
      await dialog.waitFor({ state: 'detached' })
    },
  }
}

// Does the first jobs of a new cluster. Returns the token of a user who may only write to `orders`.
async function work(page) {
  const { button, fits, heading, open } = partsOf(page)
  // The record can appear before its dialog closes.
  const send = async () => {
    await button('Send').click()
    await page.locator('dialog').waitFor({ state: 'detached' })
  }

  console.log('sign in')
  await page.goto(`${NODE}/`)
  await page.getByLabel('Your token').fill(TOKEN)
  await button('Sign in').click()
  await heading('Quipu is ready')

  console.log('show an unknown number, such as the end of a partition without a leader')
  assert.equal(await page.evaluate(async () => (await import('/text.js')).count(undefined)), '–')

  console.log('create a topic')
  await button('Create a topic').click()
  await page.getByLabel('Name', { exact: true }).fill('orders')
  await button('Create').click()
  await heading(/^orders.*kept forever/)

  console.log('send records, and find one')
  for (const [key, value] of [['anna', '{"total":12345678901234567890}'], ['ben', '<b>bold</b>']]) {
    await button('New record').click()
    await page.getByLabel('Key', { exact: true }).fill(key)
    await page.getByLabel('Value', { exact: true }).fill(value)
    await send()
    await page.locator('tbody tr', { hasText: key }).waitFor()
  }
  await page.keyboard.press('/')
  await page.keyboard.type('ANNA'.toLowerCase())
  await page.keyboard.press('Enter')
  await page.locator('tbody tr', { hasText: 'ben' }).waitFor({ state: 'detached' })
  // The table is empty until the first result arrives.
  await page.locator('tbody tr', { hasText: 'anna' }).waitFor()
  await page.locator('body').click({ position: { x: 5, y: 700 } })
  await page.keyboard.press('j')
  await page.keyboard.press('Enter')
  // JavaScript would round the number.
  await page.locator('pre', { hasText: '"total": 12345678901234567890' }).waitFor()


  console.log('send it again, changed')
  await button('Send again…').click()
  assert.equal(await page.locator('dialog textarea').inputValue(), '{"total":12345678901234567890}')
  await page.locator('dialog textarea').fill('{"total":7}')
  await send()
  await page.locator('tbody tr', { hasText: '{"total":7}' }).waitFor()

  console.log('find a record whose topic is not known')
  await page.getByLabel('Find a name').fill('bold')
  await page.locator('p a', { hasText: 'orders' }).click()
  await page.locator('tbody tr', { hasText: '<b>bold</b>' }).waitFor()
  await page.locator('tbody tr', { hasText: 'anna' }).waitFor({ state: 'detached' })
  await page.getByLabel('Find a name').fill('')

  console.log('go to another topic, whose search field is empty')
  await call(page, 'TopicService/CreateTopic', { name: 'other' })
  await open('topic/orders')
  await page.getByLabel('Text', { exact: true }).fill('anna')
  await page.goto(`${NODE}/#topic/other`)
  await heading('other')
  assert.equal(await page.getByLabel('Text', { exact: true }).inputValue(), '')

  console.log('replay records with a group')
  const topics = ['orders']
  await call(page, 'GroupService/CreateGroup',
    { name: 'billing', topics, start: { boundary: 'LOG_BOUNDARY_LATEST' } })
  await page.goto(`${NODE}/#group/billing`)
  await button('Reset…').click()
  await page.getByLabel('Reset to').selectOption('LOG_BOUNDARY_EARLIEST')
  await page.getByText('billing will read 3 records again.').waitFor()
  await button('Reset 6 partitions').click()
  await page.locator('.figures', { hasText: '3 records' }).waitFor()

  console.log('redrive a dead letter')
  await call(page, 'GroupService/CreateGroup',
    { name: 'emails', mode: 'GROUP_MODE_QUEUE', topics,
      start: { boundary: 'LOG_BOUNDARY_EARLIEST' } })
  const fail = async error => {
    const { deliveries } = await call(page, 'QueueService/Receive',
      { group: 'emails', max_records: 1, wait_ms: 60_000 })
    await call(page, 'QueueService/Nack',
      { receipts: [deliveries[0].receipt], error, dead_letter: true })
  }
  await fail('no address')
  await page.goto(`${NODE}/#queue/emails`)
  await page.locator('tr', { hasText: 'no address' }).waitFor()
  await button('Redrive…').click()
  await button('Redrive 1 record').click()
  await page.getByText('None. Records come here after too many failures.').waitFor()

  console.log('drop a dead letter, and pause the queue')
  await fail('no such person')
  await page.locator('tr', { hasText: 'no such person' }).waitFor()
  await button('Drop…').click()
  await button('Drop 1 record').click()
  await page.getByText('None. Records come here after too many failures.').waitFor()
  await button('Pause').click()
  await button('Resume').click()
  await button('Pause').waitFor()

  console.log('see the backup')
  await page.goto(`${NODE}/#cluster`)
  await page.getByText('quipu backup set').waitFor()
  await call(page, 'BucketService/SetBucket', { url: `file://${fs.realpathSync(bucket)}` })
  await page.getByText('The nodes upload all records.').waitFor()
  await page.locator('.figures', { hasText: 'Age of the backup' }).waitFor()
  await call(page, 'BucketService/SetBucket', { is_paused: true })
  await page.getByText('The uploads are off.').waitFor()
  await page.goto(`${NODE}/#queue/emails`)

  console.log('add a topic with a filter, and a time to live')
  await button('Subscribe…').click()
  await page.getByLabel('Topic', { exact: true }).fill('other')
  await page.getByLabel('Filter').fill("key = 'carl'")
  await button('Subscribe').click()
  await page.locator('tr', { hasText: "key = 'carl'" }).waitFor()
  await button('Settings…').click()
  await page.getByLabel('Seconds until').fill('7200')
  await button('Save').click()
  await page.getByText('will never deliver those that exceed the new limit').waitFor()
  await button('Save and drop').click()
  await page.getByText('records expire after').waitFor()

  console.log('filter the records of a topic, and trace one')
  for (const key of ['dora', 'carl']) {
    await page.evaluate(async key =>
      (await import('/calls.js')).produce('other', [['key', key], ['partition', 0]], 'x'), key)
  }
  await page.goto(`${NODE}/#topic/other`)
  await page.locator('tbody tr', { hasText: 'carl' }).waitFor()
  await page.getByLabel('Filter').fill("key <> 'carl'")
  await button('Search').click()
  await page.locator('tbody tr', { hasText: 'carl' }).waitFor({ state: 'detached' })
  await page.locator('tbody tr', { hasText: 'dora' }).click()
  await page.getByRole('link', { name: 'Trace' }).click()
  await page.locator('tr', { hasText: /emails.*not matching/ }).waitFor()

  console.log('create a user')
  await page.goto(`${NODE}/#users`)
  await button('New user').click()
  await page.getByLabel('Name', { exact: true }).fill('shop')
  await page.getByLabel('May write to the topics').fill('orders*')
  await button('Create').click()
  const token = await page.locator('dialog code').innerText()
  assert.match(token, /^quipu_shop_[0-9a-f]{32}$/)
  await button('Done').click()
  await page.locator('tr', { hasText: 'shop' }).getByText('orders*').waitFor()

  console.log('change the permissions of the user')
  await page.locator('tr', { hasText: 'shop' }).click()
  await button('Grant…').click()
  await page.getByLabel('Names or patterns').fill('payments')
  await button('Grant').click()
  await button('Revoke read payments…').click()
  await button('Revoke').click()
  await page.locator('.tag', { hasText: 'payments' }).waitFor({ state: 'detached' })

  console.log('give the user a quota')
  await button('Quota…').click()
  await page.getByLabel('Written MB per second').fill('2')
  await button('Save').click()
  await page.locator('tr', { hasText: 'shop' }).getByText('2.0 MB/s per node').waitFor()

  console.log('log in with SCRAM and the token that the browser has created')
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

  console.log('see in a new page the records that were stored before')
  await page.goto(`${NODE}/#cluster`)
  await page.reload()
  await page.getByLabel('Produced in the last hour').locator('title', { hasText: /: (?!0$)/ })
    .first().waitFor({ state: 'attached' })

  console.log('look at each screen on a phone')
  await page.setViewportSize(PHONE)
  for (const screen of SCREENS) {
    await open(screen)
    await page.locator('main h1').waitFor()
    if (screen === 'topic/orders') await page.locator('tbody tr').first().waitFor()
    await fits()
  }
  return token
}

const produce = (page, topic, partition, values) => call(page, 'LogService/Produce', {
  topic,
  partition,
  batch: { records: values.map(value => ({ value: Buffer.from(value).toString('base64') })) },
})

const numbered = (prefix, start, end) =>
  Array.from({ length: end - start }, (_, n) => `${prefix}${start + n}`)

// Stores a0 to a119 in partition 0, then b0 to b9 in partition 1, then a120 to a249 in partition 0.
// Returns the times of these three batches, which differ.
async function fillTopic(page, topic) {
  await call(page, 'TopicService/CreateTopic', { name: topic, partition_count: 2 })
  const times = []
  for (const [partition, start, end] of [[0, 0, 120], [1, 0, 10], [0, 120, 250]]) {
    await produce(page, topic, partition, numbered('ab'[partition], start, end))
    const request = { topic, partition, offset: start, leader_only: true, max_wait_ms: 30_000 }
    const { records } = await call(page, 'LogService/Fetch', request)
    times.push(records[0].append_time_ms)
    while (Date.now() <= times.at(-1) + 1) await page.waitForTimeout(1)
  }
  return times
}

// Returns a time for a field, in the browser's zone and without the zeros that the field drops.
const localTime = ms =>
  new Date(ms + ZONE.aheadMs).toISOString().replace(/\.?0*Z$/, '').replace(/(T.{5}):00$/, '$1')

async function typeTimes(browser) {
  console.log('type times in a zone with daylight saving time')
  const page = await browser.newPage({ ignoreHTTPSErrors: true, timezoneId: 'Europe/Berlin' })
  page.setDefaultTimeout(120_000)
  await page.addInitScript(token => { localStorage.token = token }, TOKEN)
  await page.goto(`${NODE}/#orders@2026-10-25 02:30`)
  await page.getByText('This time is ambiguous').waitFor()
  await page.goto(`${NODE}/#orders@2026-03-29 02:30`)
  await page.getByText('This time does not exist').waitFor()
  await page.goto(`${NODE}/#orders@2026-10-25 02:30 +0100`)
  await page.waitForURL(/from=2026-10-25T01%3A30/)
  await page.close()
}

async function goToRecords(page, topic, times) {
  const { button, fits, open } = partsOf(page)
  const shows = async (query, expected) => {
    const main = page.locator(`main[data-key="#topic/${topic}?${new URLSearchParams(query)}"]`)
    await main.getByText('The oldest record comes first.').waitFor()
    // An open record has further lines after its value.
    const cells = await main.locator('tbody td:last-child').allInnerTexts()
    assert.deepEqual(cells.map(text => text.trim().split('\n')[0]), expected)
    await fits()
  }

  console.log('go to an offset by typing its place, and turn the page')
  await open('cluster')
  await page.getByLabel('Find a name').fill(`${topic}/0@100`)
  await page.keyboard.press('Enter')
  await shows({ partition: 0, from: 100 }, numbered('a', 100, 200))
  await page.locator('pre', { hasText: 'a100' }).waitFor()
  await page.getByRole('link', { name: 'Next page' }).click()
  await shows({ partition: 0, from: '0:200' }, numbered('a', 200, 250))
  assert.equal(await page.getByRole('link', { name: 'Next page' }).count(), 0)

  console.log('open a shared address')
  await page.goto('about:blank')
  await page.goto(`${NODE}/#${topic}/1@7`)
  await shows({ partition: 1, from: 7 }, numbered('b', 7, 10))

  console.log('go to an offset with the form, also behind the end')
  await page.getByLabel('Offset', { exact: true }).fill('500')
  await button('Search').click()
  await shows({ partition: 1, from: 500 }, [])
  await page.getByText('The partition ends before offset 10.').waitFor()

  console.log('go to a time, and get the records of all partitions in their order')
  await page.getByLabel('Partition', { exact: true }).selectOption('')
  await page.getByLabel('Start').selectOption('time')
  await page.getByLabel('Time', { exact: true }).fill(localTime(times[1]))
  await button('Search').click()
  const from = new Date(times[1]).toISOString()
  await shows({ from }, [...numbered('b', 0, 10), ...numbered('a', 120, 210)])
  await page.getByRole('link', { name: 'Next page' }).click()
  await shows({ from: '0:210,1:10' }, numbered('a', 210, 250))
}

async function resetGroup(page, topic, times) {
  const { button, dialog, field, heading, open, submit } = partsOf(page)
  const group = `${topic}-reader`
  const offsets = async () => (await call(page, 'GroupService/FetchOffsets', { group }))
    .offsets.map(({ next_offset }) => next_offset)
  const previews = async (replayed, skipped) => {
    if (replayed > 0) await dialog.getByText(`will read ${replayed} records again.`).waitFor()
    if (skipped > 0) await dialog.getByText(`will skip ${skipped} records.`).waitFor()
  }

  console.log('create a group, and reset it to an offset')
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

  console.log('reset it to a time, and to the end')
  await button('Reset…').click()
  await dialog.locator('[name=time]').fill(localTime(times[2]))
  await previews(80, 10)
  await submit('Reset 2 partitions')
  assert.deepEqual(await offsets(), [120, 10])
  await button('Reset…').click()
  await field('Reset to').selectOption('LOG_BOUNDARY_LATEST')
  await previews(0, 130)
  await submit('Reset 2 partitions')
  assert.deepEqual(await offsets(), [250, 10])
}

async function showProtobuf(page, topic) {
  const { fits, open, row } = partsOf(page)
  console.log('see Protobuf messages by their field numbers')
  const message = '089601 12026869 1a070801150000803f 20ffffffffffffffffff01 2a02ff00'
  const fields = '1: 150 2: "hi" 3 { 1: 1 2: 0x3f800000 } 4: 18446744073709551615 5: "\\377\\000"'
  const values = [
    [message, fields],
    // These bytes are also valid UTF-8.
    ['0a04616e6e61', '1: "anna"'],
    // Confluent's header with the first message of schema 7, and with the indexes 1 and 0.
    ['0000000007 00 0801', '1: 1'],
    ['0000000007 040200 0802', '1: 2'],
    // The start of a PNG file, a message that lacks its end, and Avro behind a schema id.
    ['89504e470d0a1a0a', '89504e470d0a1a0a'],
    ['0a05ff', '0a05ff'],
    ['000000000708616e6e61', '000000000708616e6e61'],
  ]
  await produce(page, topic, 1, values.map(([hex]) => Buffer.from(hex.replaceAll(' ', ''), 'hex')))
  await open(`topic/${topic}?from=0%3A250%2C1%3A10`)
  await row('anna').waitFor()
  const cells = await page.locator('tbody td:last-child').allTextContents()
  assert.deepEqual(cells, values.map(([, text]) => text))
  await row('1: 150').click()
  assert.match(await page.locator('pre').textContent(), /^1: 150\n2: "hi"\n3 \{\n  1: 1\n/)
  await fits()
  await page.locator('tbody tr').nth(3).click()
  await page.locator('.tag', { hasText: 'schema id 7' }).waitFor()
}

async function changeSettings(page, topic) {
  const { button, dialog, field, fits, heading, open, refusal, row, submit } = partsOf(page)
  const config = async () =>
    (await call(page, 'TopicService/DescribeTopic', { name: topic })).topic.config
  const enter = async (setting, value) => {
    await button(`Change ${setting}`).click()
    const isChoice = await dialog.locator('select').count() > 0
    await (isChoice ? field('Value').selectOption(value) : field('Value').fill(value))
  }
  const warns = async text => {
    await button('Save').click()
    await dialog.getByText(text).waitFor()
  }

  console.log('change settings that delete nothing')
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

  console.log('cancel a change that deletes records, and confirm others')
  await enter('retention.ms', '1ms')
  await warns(`267 records of ${topic} older than 1ms`)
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

  console.log('see that compaction alone ignores the retention settings')
  const compacted = { 'cleanup.policy': 'compact', 'retention.ms': '7d' }
  await call(page, 'TopicService/CreateTopic', { name: `${topic}-prices`, config: compacted })
  await open(`topic/${topic}-prices/settings`)
  await heading(/replicas? · compacted by key · \d/)
  await enter('cleanup.policy', 'compact,delete')
  await warns('older than 7days will be deleted')
  await submit('Save and delete records')
  await heading('kept for 7d · compacted by key')
}

async function createQueues(page, topic) {
  const { button, field, fits, heading, open, refusal, row, submit } = partsOf(page)
  const create = async name => {
    await open('queues')
    await button('New queue').click()
    await field(/^Name/).fill(name)
  }

  console.log('create a queue by its name alone')
  const jobs = `${topic}-jobs`
  await create(jobs)
  await submit('Create')
  await heading(`${jobs}queue · reads ${jobs}`)
  const { group } = await call(page, 'GroupService/DescribeGroup', { group: jobs })
  assert.equal(group.start.boundary, 'LOG_BOUNDARY_EARLIEST')
  await open(`topic/${jobs}`)
  await heading('kept until consumed ·')

  console.log('get no topic from a queue whose name is taken')
  await create(`${topic}-reader`)
  await button('Create').click()
  await refusal('already exists')
  const { topics } = await call(page, 'TopicService/ListTopics', { prefix: `${topic}-reader` })
  assert.deepEqual(topics, [])

  console.log('create a queue on existing topics, ordered by key')
  await create(`${topic}-keyed`)
  await field('Records come from').selectOption('existing')
  await field(/^Topics/).fill(`${topic}, other`)
  await field('Ordered by key').check()
  await submit('Create')
  await heading(`queue, ordered by key · reads ${topic}, other`)
  await fits()

  console.log('see a dead letter in Protobuf, and get a warning that a reset forgets it')
  await produce(page, jobs, 0, [Buffer.from('089601', 'hex')])
  const { deliveries } = await call(page, 'QueueService/Receive', { group: jobs, wait_ms: 30_000 })
  await call(page, 'QueueService/Nack', { receipts: [deliveries[0].receipt], dead_letter: true })
  await open(`queue/${jobs}`)
  await row('1: 150').waitFor()
  await fits()
  await button('Reset…').click()
  await page.getByText('will forget 1 leased, delayed or failed record').waitFor()
  await submit('Reset 1 partition')

  console.log('find groups and queues in their own sections')
  await open('queues')
  await row(jobs).waitFor()
  assert.equal(await row('billing').count(), 0)
  await open('groups')
  await row('billing').waitFor()
  assert.equal(await row(jobs).count(), 0)
  await page.goto(`${NODE}/#group/${jobs}`)
  await page.locator('nav [aria-current]', { hasText: 'Queues' }).waitFor()
}

async function bindQueue(page, topic) {
  const { button, field, fits, heading, open, row, submit } = partsOf(page)
  const name = `${topic}-events`, queue = `${topic}-jobs`

  console.log('create an exchange, and bind a queue to it')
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

  console.log('remove the binding on the screen of its queue, and delete the exchange')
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
}

async function deleteThings(page, topic) {
  const { button, field, heading, open, row, submit } = partsOf(page)
  const confirm = async (action, name) => {
    await button(`${action}…`).click()
    await field('to confirm').fill(name.slice(0, -1))
    assert.ok(await button(action).isDisabled())
    await field('to confirm').fill(name)
    await submit(action)
  }

  console.log('delete a queue and a group')
  for (const [kind, name] of [['queue', `${topic}-keyed`], ['group', `${topic}-reader`]]) {
    await open(`${kind}/${name}`)
    await confirm('Delete', name)
    await button(`New ${kind}`).waitFor()
    await row(name).waitFor({ state: 'detached' })
  }

  console.log('delete all records of a topic, and then the topic')
  await open(`topic/${topic}/settings`)
  await confirm('Delete all records', topic)
  await open(`topic/${topic}?partition=0&from=5`)
  await page.getByText('The records before offset 250 are deleted.').waitFor()
  await open(`topic/${topic}/settings`)
  await confirm('Delete topic', topic)
  await heading('Topics')
  await page.getByRole('link', { name: topic, exact: true }).waitFor({ state: 'detached' })
}

async function listClients(page) {
  const { fits, open, row } = partsOf(page)
  console.log('list the clients, and find the browser among them')
  await open('clients')
  const browser = row(/127\.0\.0\.1:\d+HTTP.*Mozilla/).first()
  await browser.waitFor()
  await fits()
  await page.getByLabel('Find an address').fill('no such client')
  await page.getByText('No client was found.').waitFor()
  await page.getByLabel('Find an address').fill('mozilla')
  await browser.waitFor()
}

async function manageNode(page) {
  const { button, field, open, refusal, row, submit } = partsOf(page)
  console.log('drain and resume a node')
  await open('topics')
  await open('cluster')
  await row('node 3').click()
  await button('Drain node 3…').click()
  await submit('Drain')
  await row(/node 3drain/).waitFor()
  await button('Resume node 3…').click()
  await submit('Resume')
  await row('node 3active').waitFor()

  console.log('try to remove a node whose replicas have no other place')
  await button('Remove node 3…').click()
  await field('to confirm').fill('node 3')
  await button('Remove').click()
  await refusal(/replica/)
}

// Saves a picture of the page for a person to look at, if SCREENSHOTS names a directory.
async function picture(page, name) {
  const { SCREENSHOTS } = process.env
  const { width } = page.viewportSize()
  if (SCREENSHOTS) await page.screenshot({ path: `${SCREENSHOTS}/${name}-${width}.png` })
}

async function redriveAll(page, name) {
  const { button, open, row, submit } = partsOf(page)
  console.log('redrive the dead letters of all errors')
  await call(page, 'TopicService/CreateTopic', { name, partition_count: 1 })
  await call(page, 'GroupService/CreateGroup', { name, mode: 'GROUP_MODE_QUEUE', topics: [name],
    start: { boundary: 'LOG_BOUNDARY_EARLIEST' } })
  await produce(page, name, 0, numbered('refund', 0, 3))
  for (const error of ['timeout', 'timeout', 'no route']) {
    const { deliveries: [{ receipt }] } =
      await call(page, 'QueueService/Receive', { group: name, max_records: 1, wait_ms: 60_000 })
    await call(page, 'QueueService/Nack', { receipts: [receipt], error, dead_letter: true })
  }
  await open(`queue/${name}`)
  await row('no route').waitFor()
  await button('Redrive all…').click()
  await button('Redrive 3 records').waitFor()
  await picture(page, 'redrive-all')
  await submit('Redrive 3 records')
  await page.getByText('None. Records come here after too many failures.').waitFor()
}

async function manageLogins(page, name) {
  const { button, dialog, field, fits, open, row, submit } = partsOf(page)
  const isValid = async token => (await page.request.post(`${NODE}/quipu.v1.UserService/ListUsers`,
    { data: {}, headers: { authorization: `Bearer ${token}` } })).ok()
  const rotate = async former => {
    await button('Rotate token…').click()
    await field('Days until').fill('30')
    if (former) await field('The current tokens').selectOption(former)
    await fits()
    await picture(page, 'rotate-token')
    await button('Create token').click()
    const token = await page.locator('dialog code').innerText()
    await submit('Done')
    // The screen shows the id of the token.
    const id = createHash('sha256').update(token).digest('hex').slice(0, 8)
    await button(`Revoke token ${id}…`).waitFor()
    return { token, id }
  }
  console.log('rotate the token of a user, first gently and then at once')
  await call(page, 'UserService/CreateUser', { name })
  await open('users')
  await row(name).click()
  const first = await rotate(), second = await rotate('keep')
  assert.ok(await isValid(first.token) && await isValid(second.token))
  await fits()
  await picture(page, 'logins')
  await button(`Revoke token ${first.id}…`).click()
  await submit('Revoke')
  assert.ok(!await isValid(first.token) && await isValid(second.token))
  await button(`Revoke token ${first.id}…`).waitFor({ state: 'detached' })
  const third = await rotate('revoke')
  assert.ok(!await isValid(second.token) && await isValid(third.token))

  console.log('delete the user')
  await button('Delete user…').click()
  assert.ok(await dialog.getByRole('button', { name: 'Delete' }).isDisabled())
  await field('to confirm').fill(name)
  await picture(page, 'delete-user')
  await submit('Delete')
  await row(name).waitFor({ state: 'detached' })
  assert.ok(!await isValid(third.token))
}

async function signOut(page) {
  const { button, heading } = partsOf(page)
  console.log('sign out, which applies to all tabs')
  const other = await page.context().newPage()
  await other.goto(NODE)
  await partsOf(other).button('Sign out').waitFor()
  await button('Sign out').click()
  await heading('Sign in')
  await partsOf(other).heading('Sign in')
  assert.equal(await page.evaluate(() => localStorage.length), 0)
  await picture(page, 'signed-out')
}

async function workWithoutPermission(page, token) {
  const { button, field, fits, open, refusal, row } = partsOf(page)
  const denied = /shop may not/
  console.log('see the refusals for a user who may only write')
  const grant = ['billing', 'emails'].map(name => ({ permission: 'PERMISSION_DESCRIBE', name }))
  await call(page, 'UserService/AlterUser', { name: 'shop', grant })
  await page.evaluate(token => { localStorage.token = token }, token)
  await page.reload()

  for (const path of ['topic/orders?partition=0&from=earliest', 'clients']) {
    await open(path)
    await page.getByRole('alert').filter({ hasText: denied }).waitFor()
    await fits()
  }

  await open('topic/orders/settings')
  await button('Change max.record.bytes').click()
  await button('Save').click()
  await refusal(denied)
  for (const action of ['Delete all records', 'Delete topic']) {
    await button(`${action}…`).click()
    await refusal(denied)
  }

  await open('group/billing')
  await button('Reset…').click()
  await refusal(denied)
  await open('queue/emails')
  await button('Pause').click()
  await refusal(denied)
  await button('Delete…').click()
  await refusal(denied)
  await open('queues')
  await button('New queue').click()
  await field(/^Name/).fill('jobs')
  await button('Create').click()
  await refusal(denied)

  await open('cluster')
  await row('node 3').click()
  await button('Drain node 3…').click()
  await button('Drain').click()
  await refusal(denied)
}

main()
