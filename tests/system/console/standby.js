// Switches over and fails over in the console. NODE is the standby, and PEER its primary.

const assert = require('node:assert/strict')
const { chromium } = require('playwright-core')

const { NODES, TOKEN } = process.env
const [PEER, NODE] = NODES.split(' ')

async function main() {
  const browser = await chromium.launch({
    executablePath: process.env.CHROMIUM ?? '/usr/bin/chromium',
    args: ['--disable-background-networking'],
  })
  try {
    const page = await (await browser.newContext({ ignoreHTTPSErrors: true })).newPage()
    page.setDefaultTimeout(120_000)
    const errors = []
    page.on('pageerror', error => errors.push(error.message))
    await page.addInitScript(token => { localStorage.token = token }, TOKEN)
    const button = name => page.getByRole('button', { name, exact: true })
    const row = text => page.getByRole('row').filter({ hasText: text }).waitFor()

    await page.goto(`${NODE}/#topic/orders`)
    await page.getByText('copied-record').first().waitFor()
    await page.getByText('This cluster is a standby').waitFor()
    await page.goto(`${NODE}/#groups`)
    await row('billing')
    await page.goto(`${NODE}/#standby`)
    await row(/dr \(this one\)\s*standby\s*ready/)
    await button('Switch over…').click()
    await button('Switch over').click()
    await row(/dr \(this one\)\s*primary/)

    await page.goto(`${PEER}/#standby`)
    await row(/hq \(this one\)\s*standby\s*ready/)
    await button('Fail over…').click()
    await page.getByText('may be missing').waitFor()
    await page.getByLabel('to confirm').fill('hq')
    await button('Fail over').click()
    await row(/hq \(this one\)\s*primary/)
    await row(/^dr\s*standby\s*ready/)
    assert.deepEqual(errors, [])
  } finally {
    await browser.close()
  }
}

main()
