// The page: finds the screen for the address, and draws it every two seconds.

import { identify } from './access.js'
import { address, placeOf } from './address.js'
import { call } from './calls.js'
import { clients } from './clients.js'
import { cluster, isHealthy } from './cluster.js'
import { button, h, morph, withCommands } from './elements.js'
import { exchange, exchanges } from './exchanges.js'
import { group, groups, queues } from './groups.js'
import { bareToken, reportAt } from './input.js'
import { links } from './links.js'
import { measure } from './metrics.js'
import { page } from './page.js'
import { standby } from './standby.js'
import { count } from './text.js'
import { topic } from './topic.js'
import { topics } from './topics.js'
import { trace } from './trace.js'
import { users } from './users.js'

const REFRESH_MS = 2000
const SCREENS = {
  cluster, topics, topic, trace, groups, group, queues, queue: group, exchanges, exchange, clients,
  standby, links, users,
}
// The screens of each link in the navigation.
const SECTIONS = {
  cluster: ['cluster'],
  topics: ['topics', 'topic', 'trace'],
  groups: ['groups', 'group'],
  queues: ['queues', 'queue'],
  exchanges: ['exchanges', 'exchange'],
  clients: ['clients'],
  standby: ['standby'],
  links: ['links'],
  users: ['users'],
}

// False while the last call to the node has failed.
let isAnswering = true
// The address of the current screen if the user may not see it. Repeated calls would fill the
// audit log with refusals.
let refused = null
// The numbers of the last drawing that has started, and of the last one that was shown.
let started = 0
let shown = 0

function currentScreen() {
  const { screen, names } = address()
  return { screen: Object.hasOwn(SCREENS, screen) ? screen : 'cluster', names }
}

async function draw() {
  const { hash } = location
  if (!page.cluster || hash === refused) return
  const { screen, names } = currentScreen()
  const number = ++started
  let content
  let isRefused = false
  try {
    // An address like `#orders/0@500` is short for that of the record.
    const place = placeOf(decodeURIComponent(hash.slice(1)))
    if (place) return location.replace(place)
    content = await SCREENS[screen](...names)
  } catch (error) {
    isRefused = error.code === 'permission_denied'
    content = error.code === 'unauthenticated' ? signIn(error) : failure(error.message)
  }
  // Meanwhile, the user may have gone to another screen, or a later drawing may have finished.
  if (hash !== location.hash || number < shown) return
  shown = number
  show(content)
  if (isRefused) refused = hash
}
page.draw = draw

const failure = message => h('div.note.bad', { role: 'alert' }, withCommands(message))

function show(content) {
  refused = null
  const { screen, names } = currentScreen()
  document.title = [names[0] ?? screen[0].toUpperCase() + screen.slice(1), 'Quipu'].join(' · ')
  morph(document.body, h('body', {},
    h('header', {}, logo(), h('b', {}, 'Quipu'), h('code.x', {}, location.host),
      h('form', { onsubmit: jump }, h('input', {
        type: 'search',
        placeholder: 'Find a name, or orders/0@500',
        'aria-label': 'Find a name, or go to a record',
        oninput: find,
      })),
      localStorage.token !== undefined && button('Sign out', signOut)),
    h('nav', {}, Object.entries(SECTIONS).map(([name, screens]) => h('a', {
      href: `#${name}`, 'aria-current': screens.includes(screen) && 'page',
    }, name[0].toUpperCase() + name.slice(1), badge(name)))),
    // The fields of one screen must not keep what was typed on another one.
    h('main', { 'data-key': location.hash },
      [standbyNote(screen), content].flat(Infinity).filter(Boolean))))
}

const standbyNote = screen => page.cluster?.is_standby && screen !== 'standby' &&
  h('div.note', {}, 'This cluster is a standby. It shows what it has copied, and refuses changes.')

const logo =  () => h('svg', { viewBox: '0 0 16 16', 'aria-hidden': 'true' },
  h('path', { d: 'M1 3c4 2 10 2 14 0M4 4.5V14M8 5v7M12 4.5V13' }))

// Returns what the navigation says about a section.
function badge(section) {
  if (!page.cluster) return h('small')
  if (section === 'cluster') {
    const isGood = isAnswering && isHealthy(page.cluster)
    return h(isGood ? 'small.ok' : 'small.bad',
      { title: isGood ? 'healthy' : 'needs attention' }, '●')
  }
  const { topic_count } = page.cluster
  return h('small.x', {}, section === 'topics' && topic_count > 0 && count(topic_count))
}

function find({ target }) {
  page.search = target.value
  const lists = ['topics', 'groups', 'queues', 'exchanges']
  if (!lists.includes(address().screen)) location.hash = 'topics'
  draw()
}

// Goes to the record that the search field names.
function jump(event) {
  event.preventDefault()
  reportAt(event.target.elements[0], () => {
    const place = placeOf(page.search)
    if (!place) return
    page.search = ''
    event.target.reset()
    location.hash = place
  })
}

function signIn({ message } = {}) {
  const onsubmit = event => {
    event.preventDefault()
    localStorage.token = bareToken(new FormData(event.target).get('token'))
    refresh()
  }
  return h('form', { onsubmit }, h('h1', {}, 'Sign in'),
    h('label', {}, 'Your token',
      h('input', { name: 'token', type: 'password', autocomplete: 'current-password' })),
    h('p.dim', {}, message),
    h('p.dim', {}, 'Use a token of quipu user create, or of your OpenID Connect issuer. ' +
      'Leave the field empty if you log in with a client certificate, ' +
      'or through a proxy that adds your token.'),
    h('button.go', {}, 'Sign in'))
}

// Forgets the token. The reload also discards all that the page has read with it.
function signOut() {
  localStorage.removeItem('token')
  location.reload()
}

let timer

// Reads the state of the cluster, and draws the screen. Repeats this while somebody sees the page.
async function refresh() {
  clearTimeout(timer)
  if (document.hidden) return
  // Nodes with TLS need a token. A call without one would be reported as that of a client that
  // lacks it.
  if (location.protocol === 'https:' && localStorage.token === undefined) return show(signIn())
  try {
    page.cluster = await call('ClusterService/DescribeCluster')
    isAnswering = true
    await identify()
    await measure(page.cluster.nodes)
    await draw()
  } catch (error) {
    // Further calls without a valid token would be reported as those of a client that needs one.
    if (error.code === 'unauthenticated') return show(signIn(error))
    isAnswering = false
    show(failure(error.code ? error.message : 'This node does not answer. The page tries again.'))
  }
  clearTimeout(timer)
  timer = setTimeout(refresh, REFRESH_MS)
}

function pressKey(event) {
  if (event.target.matches('input, select, textarea') ||
    event.ctrlKey || event.metaKey || event.altKey) return
  if (event.key === 'Enter') return event.target.closest('tr[tabindex]')?.click()
  const rows = [...document.querySelectorAll('main tbody [tabindex], main tbody td:first-child a')]
  const at = rows.indexOf(document.activeElement)
  const search = document.querySelector('main input[type=search]') ??
    document.querySelector('header input')
  const next = { j: rows[at + 1], k: rows[at - 1], '/': search }[event.key]
  if (next) {
    event.preventDefault()
    next.focus()
  }
}

addEventListener('hashchange', () => {
  page.picked = null
  refused = null
  scrollTo(0, 0)
  draw()
})
addEventListener('visibilitychange', refresh)
addEventListener('keydown', pressKey)
// Signing in or out applies to all tabs.
addEventListener('storage', ({ key }) => key === 'token' && location.reload())
refresh()
