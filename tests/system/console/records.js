// The records of a topic: each list says what it leaves out, and each value what its format is.

const assert = require('node:assert/strict')
const { readFileSync } = require('node:fs')
const { PHONE, call, createTopic, createUser, numbered, produce, test } = require('./browser.js')
const {
  column, eventually, nextMillisecond, refusalsOf, says, setHidden, showsValues, signIn, store,
  turn, walk,
} = require('./records-parts.js')

const newestFirst = (...range) => numbered(...range).reverse()
const hex = text => Buffer.from(text.replaceAll(' ', ''), 'hex')

async function fetchAll(topic) {
  const request = { topic, partition: 0, offset: 0, leader_only: true }
  return (await call('LogService/Fetch', request)).records
}

test('the last hour begins with the newest record, and leads to the rest', async parts => {
  const { page, open } = parts
  await createTopic('hour', 6)
  for (let partition = 0; partition < 6; partition++) {
    await produce('hour', partition, numbered(`${partition}-`, 0, 2000))
  }
  await nextMillisecond()
  await produce('hour', 1, ['newest'])
  await open('topic/hour?from=1h')
  await showsValues(page, ['newest', ...newestFirst('5-', 1901, 2000)])
  await says(page, /100 records appended since .*Not shown: up to 11,901 older records/)
  await eventually(page, async () => (await page.locator('.bar title').allTextContents())
    .reduce((sum, text) => sum + Number(text.split(' ')[1].replace(',', '')), 0), 12_001)
  await turn(page, 'Older records')
  await showsValues(page, newestFirst('5-', 1801, 1901))
  await says(page, /up to 100 newer records and 11,801 older records/)
  await turn(page, 'Newer records')
  await showsValues(page, ['newest', ...newestFirst('5-', 1901, 2000)])
})

test('a search leads to all matches, also from the second page', async parts => {
  const { page, button, open } = parts
  await createTopic('keys', 3)
  const records = numbered('v', 0, 1821).map((value, n) => ({ key: `k${n % 3}`, value }))
  await store('keys', undefined, records)
  await nextMillisecond()
  const { positions: [{ partition }] } = await store('keys', undefined, [{ key: 'k0', value: 'z' }])
  const matches = ['z', ...newestFirst('v', 0, 1821).filter(value => value.slice(1) % 3 === 0)]
  await open('topic/keys?contains=k0')
  await says(page, /100 matching records, the newest first. More can be among [\d,]+ older records/)
  assert.deepEqual(await walk(page, 'Older records', 'Value'), matches)

  await open('topic/keys?from=earliest')
  await says(page, /100 records, the oldest first/)
  await turn(page, 'Newer records')
  await page.getByLabel('Text', { exact: true }).fill('v18')
  await button('Search').click()
  await says(page, /All 32 matching records/)

  await page.getByLabel('Find a name').fill('v1820')
  await page.locator('main p').getByRole('link', { name: 'keys', exact: true }).click()
  await showsValues(page, ['v1820'])

  await nextMillisecond()
  await store('keys', (partition + 1) % 3, [{ key: 'k0', value: 'elsewhere' }])
  await open('topic/keys')
  const indexed = page.waitForRequest(/\/topics\/keys\?.*key=k0/)
  await page.getByLabel('Exact key').fill('k0')
  await button('Search').click()
  await indexed
  await showsValues(page, ['elsewhere', ...matches.slice(0, 99)])
  await page.getByLabel('Partition', { exact: true }).selectOption('key')
  await button('Search').click()
  await showsValues(page, matches.slice(0, 100))
  await says(page, new RegExp(`in partition ${partition}, .* other partitions are left out`))
})

test('a pause and a hidden tab lose no record, and repeat none', async ({ page, button, open }) => {
  await createTopic('pauses')
  await produce('pauses', 0, ['a0'])
  await open('topic/pauses')
  await showsValues(page, ['a0'])
  await button('● Live').click()
  await produce('pauses', 0, numbered('a', 1, 4))
  await says(page, /Not shown: up to 3 newer records/)
  await showsValues(page, ['a0'])
  await button('○ Paused').click()
  await showsValues(page, newestFirst('a', 0, 4))
  await setHidden(page, true)
  await produce('pauses', 0, ['a4'])
  await setHidden(page, false)
  await showsValues(page, newestFirst('a', 0, 5))
  await says(page, /All 5 records/)
  assert.equal(await page.getByRole('alert').count(), 0)
})

test('a burst is counted, and an open record stays', async ({ page, open, row }) => {
  await createTopic('bursts')
  await produce('bursts', 0, ['first'])
  await open('topic/bursts')
  await row('first').click()
  await produce('bursts', 0, numbered('b', 0, 5000))
  await says(page, /Not shown: up to 5,000 newer records/)
  assert.equal(await page.locator('pre').textContent(), 'first')
  await row('first').first().click()
  await showsValues(page, newestFirst('b', 4900, 5000))
  await says(page, /up to 4,901 older records. Up to 4,900 arrived faster/)
})

test('the view follows a topic that is emptied, extended or replaced', async parts => {
  const { page, button, field, loseResponse, open, submit } = parts
  await createTopic('changing')
  await produce('changing', 0, ['a', 'b'])
  await open('topic/changing')
  await showsValues(page, ['b', 'a'])
  await call('TopicService/DeleteAllRecords', { name: 'changing' })
  await showsValues(page, [])
  await says(page, /no longer has 2 records/)
  await call('TopicService/AddPartitions', { name: 'changing', partition_count: 2 })
  await produce('changing', 1, ['c'])
  await showsValues(page, ['c'])
  const { topic: { id } } = await call('TopicService/DescribeTopic', { name: 'changing' })

  await setHidden(page, true)
  await call('TopicService/DeleteTopic', { name: 'changing' })
  await createTopic('changing')
  await produce('changing', 0, ['new'])
  await setHidden(page, false)
  await showsValues(page, ['new'])
  await says(page, /deleted and created again/)
  await open(`topic/changing?before=0:1@${id}`)
  await says(page, /belongs to a deleted topic/)

  await open('topic/changing/partitions')
  await button('Add partitions…').click()
  await field('New number').fill('3')
  await loseResponse(/AddPartitions$/)
  await button('Add partitions').click()
  await page.getByText('may have been made').waitFor()
  await submit('Add partitions')
  await eventually(page, () => column(page, 'Partition'), ['0', '1', '2'])
})

// Not UTC, so that a time in the wrong zone fails the test.
const ZONE = { id: 'Asia/Kolkata', aheadMs: 5.5 * 36e5 }
// Returns a time for a field, in the browser's zone and without the zeros that the field drops.
const localTime = ms =>
  new Date(ms + ZONE.aheadMs).toISOString().replace(/\.?0*Z$/, '').replace(/(T.{5}):00$/, '$1')

test('a read starts at an offset, an append time or an event time', async parts => {
  const { page, button, fits, open, row } = parts
  const eventMs = Date.parse('2020-02-03T04:05:06Z')
  const batch = (...range) => numbered(...range)
    .map(value => ({ value, event_time_ms: eventMs + value.slice(1) * 1000 }))
  await createTopic('times', 2)
  await store('times', 0, batch('a', 0, 120))
  await nextMillisecond()
  const secondMs = Date.now()
  await store('times', 1, batch('b', 0, 10))
  await nextMillisecond()
  await store('times', 0, batch('a', 120, 250))

  await open('topics')
  await page.getByLabel('Find a name').fill('times/0@100')
  await page.keyboard.press('Enter')
  await page.locator('pre', { hasText: 'a100' }).waitFor()
  await says(page, /Event time\s+3 Feb 2020, 09:36:46.000/)
  await fits()
  assert.deepEqual(await walk(page, 'Newer records', 'Value'), numbered('a', 100, 250))
  await page.getByLabel('Offset', { exact: true }).fill('500')
  await button('Search').click()
  await says(page, /The partition ends before offset 250/)

  await page.getByLabel('Partition', { exact: true }).selectOption('')
  await page.getByLabel('Start').selectOption('time')
  await page.getByLabel('Time', { exact: true }).fill(localTime(secondMs))
  await button('Search').click()
  await row('b0').waitFor()
  assert.deepEqual(await walk(page, 'Newer records', 'Value'),
    [...numbered('b', 0, 10), ...numbered('a', 120, 250)])
  await page.getByLabel('Time', { exact: true }).fill(localTime(eventMs + 240_000))
  await page.getByLabel('Clock').selectOption('event:')
  await button('Search').click()
  await showsValues(page, numbered('a', 240, 250))
  await fits()

  await call('TopicService/DeleteRecords', { name: 'times', partition: 1, before_offset: 8 })
  await open('topic/times?partition=1&from=5')
  await showsValues(page, ['b8', 'b9'])
  await says(page, /The records before offset 8 are deleted/)
}, { timezoneId: ZONE.id, viewport: PHONE })

test('no format is guessed, and each value has a raw view', async parts => {
  const { page, button, open, row } = parts
  const json = '{"total":12345678901234567890}'
  const values = [
    [hex('00 00000001 00 08 32'), 'possibly schema id 1hex00 00 00 00 01 00 08 32'],
    [hex('089601'), 'hex08 96 01'],
    [Buffer.concat([hex('00 00000007'), Buffer.from(json)]), `schema id 7${json}`],
    ['one\0two', 'escapedone\\x00two'],
    [Buffer.from('café au lait', 'latin1'), 'escapedcaf\\xe9 au lait'],
    ['<b>bold</b>', '<b>bold</b>'],
  ]
  await createTopic('formats')
  await produce('formats', 0, values.map(([value]) => value))
  await store('formats', 0, [{ key: hex('cafe00'), value: '' }, { key: '' }])
  await open('topic/formats?from=earliest')
  await showsValues(page, [...values.map(([, text]) => text), 'empty', 'null'])
  assert.deepEqual((await column(page, 'Key')).slice(-3), ['null', 'hexca fe 00', 'empty'])
  assert.deepEqual(await page.locator('tbody tr:last-child .tag').allTextContents(),
    ['empty', 'null'])
  const shows = text => eventually(page, () => page.locator('pre').textContent(), text)

  await row('total').click()
  // JavaScript would round the number.
  await shows('{ "total": 12345678901234567890 }')
  await button('Hex').click()
  await shows(/^00 00 00 00 07 7b 22/)
  await button('JSON').click()
  await row('08 96 01').click()
  await button('Protobuf').click()
  await shows('1: 150')
  await row('protobuf1: 50').waitFor()
  const download = page.waitForEvent('download')
  await button('Download').click()
  assert.deepEqual(readFileSync(await (await download).path()), hex('089601'))
  await row('au lait').click()
  await button('Latin-1').click()
  await shows('café au lait')

  await open(`topic/formats?${new URLSearchParams({ filter: 'value.total > 1' })}`)
  await showsValues(page, [`schema id 7${json}`])
  await says(page, /skipped values that are not JSON/)
})

test('a large record fits on a phone, with all of its key and headers', async parts => {
  const { page, button, fits, open, row } = parts
  const long = letter => `${letter.repeat(600)}end`
  await createTopic('large')
  const headers = { trace: long('h'), absent: undefined }
  await store('large', 0, [{ key: long('k'), value: `${'v'.repeat(300_000)}end`, headers }])
  await open('topic/large')
  await row('vvv').click()
  await page.getByText(long('k'), { exact: true }).waitFor()
  await page.getByText(long('h'), { exact: true }).waitFor()
  const value = await page.locator('pre').boundingBox()
  assert.ok(value.width > PHONE.width * 0.8 && value.height < PHONE.height, JSON.stringify(value))
  assert.ok((await button('Download').boundingBox()).y < value.y)
  await fits()
  await button('Show all').click()
  await page.locator('pre', { hasText: 'vend' }).waitFor()
}, { viewport: PHONE })

test('a new record has headers, and is stored once after a lost response', async parts => {
  const { page, button, dialog, field, loseResponse, open, row, submit } = parts
  await createTopic('sent')
  await open('topic/sent')
  await button('New record').click()
  await field('Key').first().fill('anna')
  await field('Value').first().fill('2 cups')
  await loseResponse(/\/topics\/sent\?(?!.*max_records)/)
  await button('Send').click()
  await dialog.getByRole('alert').filter({ hasText: /./ }).waitFor()
  await submit('Send')
  const notices = await page.locator('.notice span').allTextContents()
  assert.equal((await fetchAll('sent')).length, 1)
  assert.deepEqual(notices, ['Stored the record at sent/0@0.'])

  await row('anna').waitFor()
  await page.keyboard.press('j')
  await page.keyboard.press('Enter')
  await button('Send again…').click()
  await field('Headers').fill('region: eu')
  await button('Send').click()
  await dialog.getByText('as name=value').waitFor()
  await field('Headers').fill('region=eu\nquery=a=b')
  await submit('Send')
  await showsValues(page, ['2 cups', '2 cups'])
  await row('anna').first().click()
  await button('Send again…').click()
  await field('tombstone').check()
  await submit('Send')
  const [, second, third] = await fetchAll('sent')
  const headers = [{ name: 'region', value: btoa('eu') }, { name: 'query', value: btoa('a=b') }]
  assert.deepEqual([second.value, second.headers], [btoa('2 cups'), headers])
  assert.deepEqual([third.key, third.value, third.headers], [btoa('anna'), undefined, headers])
})

test('a trace is repeated after a failed request', async ({ page, open, row }) => {
  await createTopic('traced')
  await produce('traced', 0, ['x'])
  await call('GroupService/CreateGroup', { name: 'picky', topics: ['traced'], filter: "key = 'y'",
    mode: 'GROUP_MODE_QUEUE', start: { boundary: 'LOG_BOUNDARY_EARLIEST' } })
  await open('topic/traced')
  await row('x').click()
  await page.route(/TraceRecord$/, route => route.abort())
  await page.getByRole('link', { name: 'Trace', exact: true }).click()
  await page.locator('main[data-key^="#trace"]').getByRole('alert').waitFor()
  await page.unroute(/TraceRecord$/)
  await says(page, /picky\s+not matching the present filter/)
})

test('a user is offered only the calls that are permitted', async parts => {
  const { page, button, open, row } = parts
  await createTopic('private')
  await produce('private', 0, ['secret'])
  const refused = refusalsOf(page)
  await open('topic/private')
  await signIn(page, await createUser('reader', 'read private'))
  await row('secret').click()
  await button('Download').waitFor()
  const forbidden = page.getByText(/^(New record|Send again…|Trace)$/)
  assert.deepEqual(await forbidden.allTextContents(), [])
  await signIn(page, await createUser('writer', 'write private'))
  await says(page, /may not read the records/)
  await button('New record').waitFor()
  await open('trace/private/0/0')
  await says(page, /needs the permissions/)
  assert.deepEqual(refused, [])
})
