// The dead letters of a queue: all of them can be found, and only those that were shown change.

const assert = require('node:assert/strict')
const { PHONE, call, createQueue, createUser, numbered, produce, test } = require('./browser.js')
const { eventually, refusalsOf, says, showsValues, signIn, store } = require('./records-parts.js')

// Makes dead letters of the next records of a queue.
async function reject(group, count, error) {
  while (count > 0) {
    const request = { group, max_records: Math.min(count, 1000), lease_ms: 600_000 }
    const { deliveries } = await call('QueueService/Receive', request)
    if (deliveries.length === 0) continue
    const receipts = deliveries.map(({ receipt }) => receipt)
    await call('QueueService/Nack', { receipts, error, dead_letter: true })
    count -= receipts.length
  }
}

async function fail(group, values, error) {
  await produce(group, 0, values)
  await reject(group, values.length, error)
}

async function deadOffsets(group) {
  const { records } = await call('QueueService/ListFailedRecords', { filter: { group } })
  return records.map(({ offset }) => offset)
}

test('each error is counted, and has pages', async ({ page, button, open, row, submit }) => {
  await createQueue('many')
  await fail('many', numbered('old', 0, 1020), 'timeout')
  await fail('many', numbered('new', 0, 100), 'no route')
  await open('queue/many')
  await says(page, /1,020\s+timeout[^]*100\s+no route/)
  await row('no route').click()
  await showsValues(page, numbered('new', 0, 50))
  await says(page, /Page 1: 50 of 100 dead letters/)
  await button('Next page').click()
  await showsValues(page, numbered('new', 50, 100))
  assert.equal(await button('Next page').count(), 0)
  await button('Redrive…').click()
  await submit('Redrive 100 records')
  await showsValues(page, numbered('old', 0, 50))
  await button('Redrive all…').click()
  await submit('Redrive 1,020 records')
  await says(page, /None. Records come here/)
})

test('a drop spares the records that fail after its dialog has opened', async parts => {
  const { button, open, submit } = parts
  await createQueue('dropped')
  await fail('dropped', ['a', 'b'], 'timeout')
  await open('queue/dropped')
  await button('Drop…').click()
  await button('Drop 2 records').waitFor()
  await fail('dropped', ['c', 'd', 'e'], 'timeout')
  await submit('Drop 2 records')
  assert.deepEqual(await deadOffsets('dropped'), [2, 3, 4])
})

test('a redrive whose response is lost has one effect', async parts => {
  const { button, dialog, loseResponse, open, submit } = parts
  await createQueue('lost')
  await fail('lost', ['a'], 'timeout')
  await open('queue/lost')
  await button('Redrive…').click()
  await button('Redrive 1 record').waitFor()
  await loseResponse(/RedriveRecords$/)
  await button('Redrive 1 record').click()
  await dialog.getByRole('alert').filter({ hasText: /./ }).waitFor()
  await reject('lost', 1, 'timeout')
  await submit(/^(Done|Redrive 1 record)$/)
  assert.deepEqual(await deadOffsets('lost'), [0])
})

test('a chosen dead letter is read in full, and redriven or dropped', async parts => {
  const { page, button, fits, open, row, submit } = parts
  const long = `${'x'.repeat(2000)}end`
  await createQueue('chosen')
  const headers = { to: 'ben' }
  await store('chosen', 0, [{ value: 'a' }, { value: long, headers }, { value: 'c' }])
  await reject('chosen', 3, 'no address')
  await open('queue/chosen')
  await row('chosen/0@1').click()
  await eventually(page, () => page.locator('pre').allTextContents(), [long])
  await says(page, /Headers\s+to\s+ben/)
  await fits()
  await button('Redrive this one…').click()
  await submit('Redrive 1 record')
  await showsValues(page, ['a', 'c'])
  await row('chosen/0@2').click()
  await button('Drop this one…').click()
  await submit('Drop 1 record')
  assert.deepEqual(await deadOffsets('chosen'), [0])
}, { viewport: PHONE })

test('a user who may not read dead letters sees the rest of the page', async parts => {
  const { page, button, open, submit } = parts
  await createQueue('guarded')
  await fail('guarded', ['secret'], 'timeout')
  const refused = refusalsOf(page)
  await open('queue/guarded')
  const users = [['watcher', 'monitor', 0], ['worker', 'group guarded', 1]]
  for (const [name, grant, buttons] of users) {
    await signIn(page, await createUser(name, grant))
    await says(page, /Dead letters\s+1\n[^]*you need the permissions/)
    assert.equal(await button(/Redrive|Drop|New record/).count(), buttons)
  }
  await button('Redrive all…').click()
  await submit('Redrive 1 record')
  assert.deepEqual([await deadOffsets('guarded'), refused], [[], []])
})
