// Does in Chromium what people do in the console, by mouse and by keyboard. Fails on errors in the browser, and if a
// page is wider than a phone.

const assert = require('node:assert/strict')
const fs = require('node:fs')
const { chromium } = require('playwright-core')

const { NODE, TOKEN } = process.env
const bucket = fs.mkdtempSync('bucket-')
const PHONE = { width: 390, height: 800 }
const SCREENS = ['cluster', 'topics', 'topic/orders', 'groups', 'group/billing', 'group/emails', 'links', 'users',
  'trace/other/0/0']

async function main() {
  const browser = await chromium.launch({ executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: ['--disable-background-networking'] })
  try {
    const context = await browser.newContext({ ignoreHTTPSErrors: true })
    const page = await context.newPage()
    page.setDefaultTimeout(120_000)
    const errors = []
    page.on('pageerror', error => errors.push(error.message))
    page.on('console', message => message.type() === 'error' && errors.push(`${message.location().url}: ${message.text()}`))
    await work(page)
    assert.deepEqual(errors, [])
  } finally {
    await browser.close()
    fs.rmSync(bucket, { recursive: true })
  }
}

// Makes a call as the console does.
const call = (page, method, request) => page.evaluate(async ([method, request]) =>
  (await import('/calls.js')).call(method, request), [method, request])

async function work(page) {
  const button = name => page.getByRole('button', { name, exact: true })
  const heading = text => page.locator('h1', { hasText: text }).waitFor()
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

  console.log('create a topic')
  await button('Create a topic').click()
  await page.getByLabel('Name', { exact: true }).fill('orders')
  await button('Create').click()
  await heading('orders')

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
  await page.locator('dialog textarea').fill('{"total":7}')
  await send()
  await page.locator('tbody tr', { hasText: '{"total":7}' }).waitFor()

  console.log('find a record whose topic is not known')
  await page.getByLabel('Name of a topic or group').fill('bold')
  await page.locator('p a', { hasText: 'orders' }).click()
  await page.locator('tbody tr', { hasText: '<b>bold</b>' }).waitFor()
  await page.locator('tbody tr', { hasText: 'anna' }).waitFor({ state: 'detached' })
  await page.getByLabel('Name of a topic or group').fill('')

  console.log('go to another topic, whose search field is empty')
  await call(page, 'TopicService/CreateTopic', { name: 'other' })
  await page.goto(`${NODE}/#topic/orders`)
  await page.getByLabel('Text', { exact: true }).fill('anna')
  await page.goto(`${NODE}/#topic/other`)
  await heading('other')
  assert.equal(await page.getByLabel('Text', { exact: true }).inputValue(), '')

  console.log('read records again with a group')
  const topics = ['orders']
  await call(page, 'GroupService/CreateGroup', { name: 'billing', topics, start: { boundary: 'LOG_BOUNDARY_LATEST' } })
  await page.goto(`${NODE}/#group/billing`)
  await button('Read again or skip…').click()
  await page.getByLabel('Continue').selectOption('LOG_BOUNDARY_EARLIEST')
  await page.getByText('3 records are read again.').waitFor()
  await button('Change 6 partitions').click()
  await page.locator('.figures', { hasText: '3 records' }).waitFor()

  console.log('deliver a dead letter again')
  await call(page, 'GroupService/CreateGroup',
    { name: 'emails', mode: 'GROUP_MODE_QUEUE', topics, start: { boundary: 'LOG_BOUNDARY_EARLIEST' } })
  const fail = async error => {
    const { deliveries } = await call(page, 'QueueService/Receive', { group: 'emails', max_records: 1, wait_ms: 60_000 })
    await call(page, 'QueueService/Nack', { receipts: [deliveries[0].receipt], error, dead_letter: true })
  }
  await fail('no address')
  await page.goto(`${NODE}/#group/emails`)
  await page.locator('tr', { hasText: 'no address' }).waitFor()
  await button('Deliver again…').click()
  await button('Deliver 1 record').click()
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

  console.log('see the bucket')
  await call(page, 'BucketService/SetBucket', { url: `file://${fs.realpathSync(bucket)}` })
  await page.goto(`${NODE}/#cluster`)
  await page.getByText('The nodes upload all records.').waitFor()
  await page.locator('.figures', { hasText: 'Age of the backup' }).waitFor()
  await call(page, 'BucketService/SetBucket', { is_paused: true })
  await page.getByText('The uploads are off.').waitFor()
  await page.goto(`${NODE}/#group/emails`)

  console.log('add a topic with a filter, and a time to live')
  await button('Add a topic…').click()
  await page.getByLabel('Topic', { exact: true }).fill('other')
  await page.getByLabel('Filter').fill("key = 'carl'")
  await button('Add').click()
  await page.locator('tr', { hasText: "key = 'carl'" }).waitFor()
  await button('Settings…').click()
  await page.getByLabel('Seconds until').fill('7200')
  await button('Save').click()
  await page.getByText('records expire after').waitFor()

  console.log('filter the records of a topic, and trace one')
  for (const key of ['dora', 'carl']) {
    await page.evaluate(async key => (await import('/calls.js')).produce('other', [['key', key], ['partition', 0]], 'x'), key)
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
  const settings = ['security.protocol=SASL_SSL', 'enable.ssl.certificate.verification=false', 'sasl.username=shop', `sasl.password=${token}`]
  for (const bits of [256, 512]) {
    const options = [...settings, `sasl.mechanism=SCRAM-SHA-${bits}`].flatMap(setting => ['-X', setting])
    require('node:child_process').execFileSync('kcat', ['-L', '-m', '30', '-b', new URL(NODE).host, ...options])
  }

  console.log('see in a new page the records that were stored before')
  await page.goto(`${NODE}/#cluster`)
  await page.reload()
  await page.getByLabel('Stored in the last hour').locator('title', { hasText: /: (?!0$)/ }).first().waitFor({ state: 'attached' })

  console.log('look at each screen on a phone')
  await page.setViewportSize(PHONE)
  for (const screen of SCREENS) {
    await page.goto(`${NODE}/#${screen}`)
    await page.locator('main h1').waitFor()
    await page.waitForTimeout(500)
    const width = await page.evaluate(() => document.documentElement.scrollWidth)
    assert.ok(width <= PHONE.width, `${screen} has a width of ${width} pixels`)
  }
}

main()
