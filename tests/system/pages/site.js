// Opens each page of the manual's website: `node site.js DIRECTORY`. Fails on a script error, a
// code line that is cut off, a diagram that is not drawn, or a page that is too long to read.

const assert = require('node:assert/strict')
const fs = require('node:fs')
const path = require('node:path')
const { chromium } = require('playwright-core')

const HEIGHT_MAX = 70_000
// These files have all pages, and the frame of the sidebar.
const SKIPPED = ['print.html', 'toc.html', '404.html']

// Runs in a page, and returns its problems.
function inspect(heightMax) {
  const blocks = [...document.querySelectorAll('pre:not(.mermaid), pre > code')]
  const cut = blocks.filter(block => block.scrollWidth > block.clientWidth + 1)
  const problems = cut.map(block => `code is cut off: ${block.textContent.slice(0, 40)}`)
  if (document.querySelector('.mermaid .error-text')) problems.push('a diagram is invalid')
  const height = document.querySelector('main').offsetHeight
  if (height > heightMax) problems.push(`the page is ${height} pixels high`)
  return problems
}

const areDiagramsDrawn = () =>
  [...document.querySelectorAll('.mermaid')].every(diagram => diagram.querySelector('svg'))

async function main() {
  const site = path.resolve(process.argv[2])
  const files = fs.readdirSync(site, { recursive: true })
    .filter(file => file.endsWith('.html') && !SKIPPED.includes(file))
  assert(files.length > 0, `${site} has no pages`)
  const executablePath = process.env.CHROMIUM ?? '/usr/bin/chromium'
  const args = ['--disable-background-networking']
  const browser = await chromium.launch({ executablePath, args })
  const problems = []
  try {
    const page = await browser.newPage()
    page.setDefaultTimeout(180_000)
    const report = problem => problems.push(`${path.basename(page.url())}: ${problem}`)
    page.on('pageerror', report)
    page.on('console', message => message.type() === 'error' && report(message.text()))
    for (const file of files) {
      await page.goto(`file://${site}/${file}`)
      await page.waitForFunction(areDiagramsDrawn)
      for (const problem of await page.evaluate(inspect, HEIGHT_MAX)) report(problem)
    }
  } finally {
    await browser.close()
  }
  assert.deepEqual(problems, [])
  console.log(`${files.length} pages have no problem`)
}

main()
